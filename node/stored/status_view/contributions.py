"""Another node's table of contributions as text."""

from __future__ import annotations

from typing import Final

from murmura.node.stored.status_view.members import name_of
from murmura.protocols.shown import shown
from murmura.protocols.status.services import ContributionsTable, ContributorRow

_NAMED_MAX: Final = 8
_LEADERS: Final = 3
"""Only these are named in a larger group."""


def contributions_text(table: ContributionsTable | None) -> str:
    """List the largest contributors of a summarized table; empty without any."""
    if not table:
        return ""
    rows = table.get("contributors", [])
    count = _NAMED_MAX if len(rows) <= _NAMED_MAX else _LEADERS
    named = rows[:count]
    parts = [
        f"{shown(row['name'] or name_of(row['peer_id'], {}))} {_work(row, table['unit'])}"
        for row in named
    ]
    if len(rows) > len(named):
        parts.append(f"{len(rows) - len(named)} more")
    return "; ".join(parts)


def _work(row: ContributorRow, unit: str) -> str:
    """Nobody confirms the work of a member that trains alone, which must not read as a rejection."""
    accepted = row["accepted"]
    unconfirmed = row["unconfirmed"]
    if unconfirmed and not accepted:
        return f"{unconfirmed:,} {unit} (self-reported)"
    return f"{accepted:,} {unit}" + (f" (+{unconfirmed:,} unconfirmed)" if unconfirmed else "")
