"""Three daemons with emulated GPUs, in homes whose routers limit the upload.

The kernel shapes the links and counts their bytes, with all headers and acknowledgements. The
daemons are not told the rate.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from benchmarks.home_pipeline.model import STAGES, UPLOAD_MBIT_S
from benchmarks.loopback import USUAL, state_dir
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import LocalNode
from testkit.processes.homes import PORT, ROUTERS, Homes, open_homes

_HOMES: Final = tuple(ROUTERS)[:STAGES]
_ROUND_TRIP_MS: Final = 50
_QUEUE: Final = "burst 32k latency 100ms"
_POLL_S: Final = 0.5


def section(node: LocalNode) -> dict[str, Any]:
    """Return the pipeline's status, which is empty while the node restarts."""
    try:
        return dict(node.ask("status")["services"].get("pipeline", {}))
    except NodeError:
        return {}


def wait(
    node: LocalNode, reached: Callable[[dict[str, Any]], Any], timeout_s: float = 600.0
) -> dict[str, Any]:
    """Return the first status that has a step and satisfies `reached`."""
    deadline_s = time.monotonic() + timeout_s
    while (status := section(node)).get("step") is None or not reached(status):
        if time.monotonic() > deadline_s or node.process.poll() is not None:
            raise TimeoutError(f"the daemon has not made progress: {node.tail()}")
        time.sleep(_POLL_S)
    return status


@dataclass(frozen=True, slots=True)
class Reading:
    """The counters when a step was committed."""

    at_s: float
    step: int
    wire_bytes: int
    sections: list[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class Team:
    homes: Homes
    nodes: list[LocalNode]

    def next_step(self) -> Reading:
        before = wait(self.nodes[0], bool)["step"]
        step = wait(self.nodes[0], lambda status: status["step"] > before)["step"]
        at_s = time.monotonic()
        wire_bytes = sum(map(self._wire_bytes, _HOMES))
        return Reading(at_s, step, wire_bytes, list(map(section, self.nodes)))

    def limit_uploads(self) -> None:
        for home in _HOMES:
            shape = f"tc qdisc replace dev wan root tbf rate {UPLOAD_MBIT_S}mbit {_QUEUE}"
            self.homes.run(f"router of {home}", shape)

    def _wire_bytes(self, home: str) -> int:
        enter = "nsenter", f"--net={self.homes.namespace(f'router of {home}')}"
        shown = subprocess.check_output([*enter, "tc", "-s", "-j", "qdisc", "show", "dev", "wan"])
        return int(json.loads(shown)[0]["bytes"])


@contextmanager
def open_team(run_file: Path, tflops: Sequence[float]) -> Iterator[Team]:
    """Start a daemon of each speed. All have the model and the text that lie beside the run file."""
    folder = run_file.parent
    flags = ("--listen", f"/ip4/0.0.0.0/tcp/{PORT}", *USUAL)
    inputs = "--model", str(folder / "model"), "--data", str(folder / "text.txt")
    with ExitStack() as stack:
        # A round trip crosses two delayed links twice.
        homes = open_homes("forwarding", "forwarding", "forwarding", delay_ms=_ROUND_TRIP_MS / 4)
        team = Team(stack.enter_context(homes), [])
        team.limit_uploads()
        role: tuple[str, ...] = ("--run", str(run_file))
        for home, speed in zip(_HOMES, tflops, strict=True):
            enter = "nsenter", f"--net={team.homes.namespace(home)}"
            node = LocalNode(
                state_dir(run_file, len(team.nodes)),
                *role,
                *flags,
                f"--announce=/ip4/{ROUTERS[home]}/tcp/{PORT}",
                command=(*enter, sys.executable, "-m", f"{__package__}.emulated", str(speed)),
            )
            team.nodes.append(stack.enter_context(node))
            node.wait_ready()
            role = ("--join", team.nodes[0].ask("invite")["invite"], *inputs)
        yield team
