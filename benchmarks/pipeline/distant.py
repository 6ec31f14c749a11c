"""The cost of latency: three home nodes train with increasing round-trip times between them.

The nodes run in the network namespaces of `testkit.processes.homes`. A round trip crosses two delayed links twice.
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from murmura.node.machine.control.local import MURMURA, LocalNode
from testkit.processes.homes import PORT, ROUTERS, open_homes
from testkit.processes.pipeline_nodes import counted_per_second, step_in

ROUND_TRIPS_MS: Final = (0, 50, 100, 200)
MEASURED_S: Final = 45.0
_WARM_STEPS: Final = 3
_PATIENCE_S: Final = 180.0


def measured(run: Path, tokens: int, round_trips_ms: Sequence[int]) -> dict[str, Any]:
    """Return the tokens per second for each added round-trip time, and for none.

    Args:
      tokens: Tokens per microbatch.
    """
    rates = {str(added): _rate(run, added) for added in sorted({0, *round_trips_ms})}
    near = rates["0"]
    return {
        "tokens_per_second": {added: round(tokens * rate) for added, rate in rates.items()},
        "share_of_near": {added: round(rate / near, 3) for added, rate in rates.items()},
    }


def _rate(run: Path, added_ms: int) -> float:
    """Return the microbatches per second of three nodes."""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="murmura-")))
        homes = stack.enter_context(
            open_homes("forwarding", "forwarding", "forwarding", delay_ms=added_ms / 4)
        )
        nodes: list[LocalNode] = []
        for home in [*ROUTERS][:3]:
            outside = f"/ip4/{ROUTERS[home]}/tcp/{PORT}"
            flags = [
                "--run",
                str(run),
                "--listen",
                f"/ip4/0.0.0.0/tcp/{PORT}",
                "--announce",
                outside,
            ]
            if nodes:
                flags += ["--join", nodes[0].ask("invite")["invite"]]
            usual = ("--threads", "1", "--nice", "0", "--no-checkpoints", "--notices", "off")
            command = ("nsenter", f"--net={homes.namespace(home)}", *MURMURA)
            environ = {**os.environ, "HOME": str(folder)}
            node = LocalNode(folder / home, *flags, *usual, environ=environ, command=command)
            nodes.append(stack.enter_context(node))
            node.wait_ready()
        nodes[0].wait_until(lambda status: step_in(status) >= _WARM_STEPS, _PATIENCE_S)
        return counted_per_second(nodes, MEASURED_S)
