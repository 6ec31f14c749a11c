"""Real daemons on one core each, timed by the wall clock."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from benchmarks.affinity import allowed_cores
from murmura.node.machine.control.local import MURMURA, LocalNode

_POLL_S: Final = 0.5
_TIMEOUT_S: Final = 900.0


@dataclass(frozen=True, slots=True)
class Timed:
    seconds: float
    """From the first step to the last; start-up and the final evaluation are not included."""
    status: dict[str, Any]


def time_daemons(run_files: Sequence[str], *, together: bool) -> list[Timed]:
    """Start a daemon for each run file at once. `together`: the others join the first one's run."""
    cores = allowed_cores()
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        nodes: list[LocalNode] = []
        for index, text in enumerate(run_files):
            file = Path(folder, f"{index}.toml")
            file.write_text(text)
            flags = ["--run", str(file), "--device", "cpu", "--threads", "1", "--nice", "0"]
            if together and nodes:
                flags += ["--join", nodes[0].ask("invite")["invite"]]
            command = ("taskset", "--cpu-list", str(cores[index]), *MURMURA)
            node = LocalNode(Path(folder, str(index)), *flags, "--notices", "off", command=command)
            nodes.append(stack.enter_context(node))
            node.wait_ready()
        return _watch(nodes)


def _watch(nodes: Sequence[LocalNode]) -> list[Timed]:
    """Count the polling intervals in which each node was between its first and last step."""
    seconds = [0.0] * len(nodes)
    started_s = time.monotonic()
    while (polled_s := time.monotonic()) < started_s + _TIMEOUT_S:
        statuses = [node.ask("status")["services"].get("collective", {}) for node in nodes]
        if all(status.get("finished") for status in statuses):
            return list(map(Timed, seconds, statuses))
        time.sleep(_POLL_S)
        for index, status in enumerate(statuses):
            if status.get("step") and status["step"] < status["steps"]:
                seconds[index] += time.monotonic() - polled_s
    raise TimeoutError(f"the daemons have not finished: {nodes[0].tail()}")
