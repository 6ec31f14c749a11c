"""The throughput of two homes and one public node behind each pair of routers, relative to forwarded ports."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any, Final

from benchmarks.reach.nodes import nodes_at_home
from testkit.processes.homes import PORT, ROUTERS, Router

MEASURED_S: Final = 60.0
"""About 60 steps."""
WARM_STEPS: Final = 5
PAIRS: Final[dict[str, tuple[Router, Router]]] = {
    "cone/cone": ("cone", "cone"),
    "cone/symmetric": ("cone", "symmetric"),
    "symmetric/symmetric": ("symmetric", "symmetric"),
}


def measure_pairs(names: Sequence[str] = ()) -> dict[str, Any]:
    """Measure the named pairs, or all of them."""
    public = _measure("forwarding", "forwarding")
    pairs = {}
    for name in names or PAIRS:
        found = _measure(*PAIRS[name])
        ratio = found["steps_per_minute"] / public["steps_per_minute"]
        found["steps_per_minute_ratio_to_public"] = round(ratio, 3)
        pairs[name] = found
    ratios = [found["steps_per_minute_ratio_to_public"] for found in pairs.values()]
    return {"public": public, "pairs": pairs, "steps_per_minute_ratio_to_public": min(ratios)}


def _measure(*kinds: Router) -> dict[str, Any]:
    """Train for a while behind these routers."""
    with nodes_at_home(*kinds) as nodes:
        began_s = time.monotonic()
        nodes.start("public")
        for home, kind in zip(ROUTERS, kinds, strict=False):
            outside = f"/ip4/{ROUTERS[home]}/tcp/{PORT}"
            nodes.start(home, *(("--announce", outside) if kind == "forwarding" else ()))
        nodes.wait_for_step(1)
        first_s = time.monotonic() - began_s
        warm = nodes.wait_for_step(WARM_STEPS)
        warm_s = time.monotonic()
        time.sleep(MEASURED_S)
        steps = nodes.step() - warm
        seconds = time.monotonic() - warm_s
        # Of the three pairs of nodes, only the two homes can be relayed.
        relayed = len(nodes.living["left"].ask("status")["network"]["relayed_peers"])
        return {
            "seconds_to_first_step": round(first_s, 1),
            "steps_per_minute": round(60 * steps / seconds, 1),
            "direct_pairs_share": round((3 - relayed) / 3, 2),
        }
