"""A heat map of expert usage on the expert grid."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from murmura.protocols.shown import shown
from murmura.protocols.status.moe import ExpertRow, MoeSection

_SHADES: Final = " ░▒▓█"


def heat_lines(section: MoeSection) -> Sequence[str]:
    """Return each layer's grid. Darker means more rows, and `!` marks an expert without a host.

    The last coordinate runs to the right, all others downwards.
    """
    across = section["grid"][-1]
    lines = []
    for layer in section["layers"]:
        rows = [row for row in section["table"] if row["expert"].startswith(f"{layer}.")]
        most = max((row["rows"] or 0 for row in rows), default=0)
        lines.append(f"{shown(layer)}, at most {most} rows")
        for start in range(0, len(rows), across):
            place = rows[start]["expert"].partition(".")[2].rpartition(".")[0]
            cells = "".join(_shade(row, most) for row in rows[start : start + across])
            lines.append(f"  {shown(place):>8} {cells}")
    return [*lines, "darker: this node sent more rows; !: no host"]


def _shade(row: ExpertRow, most: int) -> str:
    if not row["hosts"] and not row.get("replicas"):
        return " !"
    share = (row["rows"] or 0) / most if most else 0.0
    return 2 * _SHADES[round(share * (len(_SHADES) - 1))]
