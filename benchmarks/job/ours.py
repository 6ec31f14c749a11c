"""Time a job from the start of `murmura new` until its founder has exported the model and exited."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.affinity import allowed_cores
from benchmarks.job.gauge import Gauge
from benchmarks.loopback import USUAL
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import MURMURA, LocalNode
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import RunSpec
from testkit.node.create.report import stated_seconds

TIMEOUT_S: Final = 3600.0
_POLL_S: Final = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Job:
    """Times count from the start of `new`."""

    run: RunSpec
    export: Path
    seconds: float
    forecast_s: float
    first_step_s: float
    last_step_s: float
    gflops: float
    """The mean speed of its cores."""

    def figures(self, name: str) -> dict[str, float]:
        return {
            f"{name}_seconds": self.seconds,
            f"{name}_forecast_seconds": self.forecast_s,
            f"{name}_forecast_error": abs(self.forecast_s / self.seconds - 1),
            f"{name}_first_step_seconds": self.first_step_s,
            f"{name}_end_seconds": self.seconds - self.last_step_s,
            f"{name}_core_gflops": self.gflops,
        }


def on_core(index: int) -> tuple[str, ...]:
    """Return the prefix of a command that has one core as its machine."""
    cores = allowed_cores()
    return "taskset", "-c", str(cores[index % len(cores)])


def run_job(folder: Path, nodes: int, arguments: Sequence[str | Path]) -> Job:
    """Run what `new` writes for these arguments, in a new directory. Raises NodeError."""
    folder.mkdir()
    run_file, export = folder / "run.toml", folder / "export"
    began_s = time.monotonic()
    command = [*on_core(0), *MURMURA, "new", *arguments, "--state-dir", folder / "0"]
    new = subprocess.run(command, capture_output=True, text=True, check=False)
    if new.returncode:
        raise NodeError("`murmura new` failed", new.stderr)
    run_file.write_text(new.stdout)
    run = read_run_file(run_file)
    with Gauge(allowed_cores()[:nodes]) as gauge, ExitStack() as stack:

        def start(index: int, *role: str) -> LocalNode:
            flags = (*role, *USUAL, "--exit-when-done")
            node = LocalNode(folder / str(index), *flags, command=(*on_core(index), *MURMURA))
            return stack.enter_context(node)

        founder = start(0, "--run", str(run_file), "--export", str(export))
        founder.wait_ready()
        for index in range(1, nodes):
            start(index, "--join", founder.ask("invite")["invite"])
        steps_s = _steps_until_exit(founder, run.mode)
        ended_s = time.monotonic()
    return Job(
        run=run,
        export=export,
        seconds=ended_s - began_s,
        forecast_s=stated_seconds(new.stderr, nodes),
        first_step_s=min(steps_s, default=ended_s) - began_s,
        last_step_s=max(steps_s, default=ended_s) - began_s,
        gflops=gauge.gflops,
    )


def _steps_until_exit(node: LocalNode, mode: str) -> list[float]:
    """Return the times at which the node's step was seen to have changed."""
    seen_s: dict[int, float] = {}
    while node.process.poll() is None and time.monotonic() < node.started_s + TIMEOUT_S:
        with suppress(NodeError):  # it is exiting
            if step := node.ask("status")["services"].get(mode, {}).get("step"):
                seen_s.setdefault(step, time.monotonic())
        with suppress(subprocess.TimeoutExpired):
            node.process.wait(_POLL_S)
    if node.process.returncode != 0:
        raise NodeError("the job has not finished", node.tail())
    return list(seen_s.values())
