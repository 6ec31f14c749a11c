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
        f"{shown(row['name'] or row['peer_id'][-8:])} {row['accepted']:,} {table['unit']}"
        + (f" (+{row['unconfirmed']:,} unconfirmed)" if row["unconfirmed"] else "")
        for row in rows[:_NAMED_MAX]
    ]
    if len(rows) > _NAMED_MAX:
        parts.append(f"{len(rows) - _NAMED_MAX} more")
    return "; ".join(parts)
