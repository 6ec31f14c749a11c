"""What distance costs a pipeline: the same three nodes at home, with longer and longer lines between them.

The lines are those of `tests.processes.homes`, in network namespaces; a frame waits in each of the two lines that it passes.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.pipeline.nodes import counted_per_second, step_in
from murmura.node.control.local import MURMURA, LocalNode
from tests.processes.homes import PORT, ROUTERS, open_homes

ROUND_TRIPS_MS: Final = (0, 50, 100, 200)
MEASURED_S: Final = 45.0
_WARM_STEPS: Final = 3
_PATIENCE_S: Final = 180.0


def measured(folder: Path, run: Path, tokens: int) -> dict[str, Any]:
    """Return the tokens a second by the milliseconds that were added to a round trip.

    Args:
      tokens: of a microbatch.
    """
    rates = {str(added): _rate(folder / str(added), run, added) for added in ROUND_TRIPS_MS}
    near = rates["0"]
    return {
        "tokens_per_second": {added: round(tokens * rate) for added, rate in rates.items()},
        "share_of_near": {added: round(rate / near, 3) for added, rate in rates.items()},
    }


def _rate(folder: Path, run: Path, added_ms: int) -> float:
    """Return the microbatches a second of three nodes."""
    with ExitStack() as stack:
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
                flags += ["--bootstrap", nodes[0].ask("id")["addresses"][0]]
            usual = ("--threads", "1", "--nice", "0", "--no-checkpoints", "--notices", "off")
            command = ("nsenter", f"--net={homes.namespace(home)}", *MURMURA)
            environ = {**os.environ, "HOME": str(folder)}
            node = LocalNode(folder / home, *flags, *usual, environ=environ, command=command)
            nodes.append(stack.enter_context(node))
            node.wait_ready()
        nodes[0].wait_until(lambda status: step_in(status) >= _WARM_STEPS, _PATIENCE_S)
        return counted_per_second(nodes, MEASURED_S)
