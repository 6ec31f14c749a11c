"""Contributions as text."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from murmura.protocols.shown import shown

_NAMED_MAX: Final = 8


def contributions_text(table: Mapping[str, Any]) -> str:
    """List the largest contributors of a summarized table; empty if there are none."""
    rows = table.get("contributors", ())
    parts = [
        f"{shown(row['name'] or row['peer_id'][-8:])} {_work(row, table['unit'])}"
        for row in rows[:_NAMED_MAX]
    ]
    if len(rows) > _NAMED_MAX:
        parts.append(f"{len(rows) - _NAMED_MAX} more")
    return "; ".join(parts)


def _work(row: Mapping[str, Any], unit: str) -> str:
    """Nobody confirms the work of a member that trains alone, which must not read as a rejection."""
    accepted = row["accepted"]
    unconfirmed = row["unconfirmed"]
    if unconfirmed and not accepted:
        return f"{unconfirmed:,} {unit} (self-reported)"
    return f"{accepted:,} {unit}" + (f" (+{unconfirmed:,} unconfirmed)" if unconfirmed else "")
