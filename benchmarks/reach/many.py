"""The upload of two relays that serve six homes behind symmetric routers."""

from __future__ import annotations

import time
from typing import Any, Final

from benchmarks.reach.nodes import HELPS, Nodes, nodes_at_home
from testkit.processes.homes import PUBLIC, ROUTERS, Router

HOMES: Final = 6
UPLOAD_MBIT_S: Final = 80.0
MEASURED_S: Final = 60.0
WARM_STEPS: Final = 5


def measure_many() -> dict[str, Any]:
    kinds: tuple[Router, ...] = ("symmetric",) * HOMES
    with nodes_at_home(*kinds, replicas=2) as nodes:
        for name in PUBLIC:
            nodes.start(name, *HELPS, "--upload-mbit-s", str(UPLOAD_MBIT_S))
        for home in ROUTERS:
            nodes.start(home)
        warm = nodes.wait_for_step(WARM_STEPS)
        before = _relayed(nodes)
        began_s = time.monotonic()
        time.sleep(MEASURED_S)
        seconds = time.monotonic() - began_s
        steps = nodes.step() - warm
        sent = [
            8e-6 * (after - earlier) / seconds
            for after, earlier in zip(_relayed(nodes), before, strict=True)
        ]
        return {
            "homes": HOMES,
            "steps_per_minute": round(60 * steps / seconds, 1),
            "upload_limit_mbit_s": UPLOAD_MBIT_S,
            "upload_mbit_s": [round(rate, 2) for rate in sent],
            "upload_difference": round(1 - min(sent) / max(sent), 3) if max(sent) else 1.0,
        }


def _relayed(nodes: Nodes) -> list[int]:
    return [int(nodes.living[name].ask("status")["network"]["relay"]["bytes"]) for name in PUBLIC]
