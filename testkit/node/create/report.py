"""Reads what `murmura new` tells its user."""

import re
from typing import Final

from murmura.node.errors import NodeError

_UNITS: Final = {"d": 86400, "h": 3600, "min": 60, "s": 1}


def stated_seconds(report: str, nodes: int) -> float:
    """Return the forecast in the report of `new`, for one machine or several on a fast network."""
    where = "this machine" if nodes == 1 else f"{nodes} [^;]* a local network"
    found = re.search(rf"^Time\b.*?((?:\d+ \w+ )+)on {where}", report, re.MULTILINE)
    if found is None:
        raise NodeError("`murmura new` has stated no time", report)
    return sum(int(count) * _UNITS[unit] for count, unit in re.findall(r"(\d+) (\w+)", found[1]))
