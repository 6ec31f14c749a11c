"""Take a collective run through loading, steps, averaging, a checkpoint, a restart and an export."""

from __future__ import annotations

import sysconfig
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from benchmarks.memory.watching import GB, WatchedNode
from benchmarks.real_models.nodes import write_run
from murmura.node.machine.control.local import MURMURA, stop_all
from murmura.node.stored.forecast.memory import Memory, forecasts, peak
from murmura.node.stored.run_file.reading import read_run_file

CONTEXT: Final = 256
_TEXT: Final = str(Path(sysconfig.get_path("stdlib"), "argparse.py"))
_WAIT_S: Final = 3600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    model: Path
    limit_gb: float
    stall_timeout_s: float
    options: dict[str, Any] = field(default_factory=dict)
    """Of `murmura new`."""
    daemons: int = 1
    threads: int = 1
    steps: int = 2
    """With more than one, the last daemon is restarted halfway."""
    context: int = CONTEXT
    evaluates: bool = True
    command: Sequence[str] = MURMURA


def measure(case: Case, export: Path | None = None) -> dict[str, Any]:
    """Raises RuntimeError if a phase did not take place."""
    with tempfile.TemporaryDirectory() as temporary, ExitStack() as stack:
        folder = Path(temporary)
        file = _run_file(case, folder / "run.toml")
        lives: list[WatchedNode] = []

        def start(index: int) -> WatchedNode:
            flags = ["--run", str(file), "--threads", str(case.threads)]
            flags += ["--memory-max-mb", str(int(case.limit_gb * GB) >> 20)]
            flags += ["--stall-timeout-s", str(case.stall_timeout_s)]
            flags += ["--join", lives[0].ask("invite")["invite"]] if index else []
            node = WatchedNode(folder / str(index), *flags, command=case.command)
            lives.append(stack.enter_context(node))
            lives[-1].wait_ready(_WAIT_S)
            return lives[-1]

        nodes = [start(index) for index in range(case.daemons)]
        if case.daemons > 1:
            _wait(nodes[-1], "group", case.daemons)
        first = _wait(nodes[-1], "steps_trained", 1)
        if case.steps > 1:
            nodes[-1].stop(_WAIT_S)
            nodes[-1] = start(case.daemons - 1)
        last = [_wait(node, "finished", 1) for node in nodes][-1]
        if case.steps > 1 and last["steps_trained"] >= case.steps:
            raise RuntimeError(f"the daemon did not resume: {nodes[-1].tail()}")
        merged = "rank" in case.options and case.evaluates
        nodes[-1].ask(
            "export", timeout_s=_WAIT_S, path=str(export or folder / "model"), merged=merged
        )
        stop_all(nodes, _WAIT_S)
        run = read_run_file(file)
    (part,) = forecasts(run)
    forecast = peak(run, part, Memory(int(case.limit_gb * GB))).host_bytes
    measured = max(lifecycle.peak_bytes for lifecycle in lives)
    step_s = first["training_seconds"] / first["steps_trained"]
    return {
        "parameters": part.parameters,
        "limit_gb": case.limit_gb,
        "peak_gb": round(measured / GB, 3),
        "forecast_gb": round(forecast / GB, 3),
        "forecast_error": round(abs(forecast / measured - 1), 3),
        "step_seconds": round(step_s, 1),
        "tokens_per_second": round(case.context / step_s, 1),
        "stall_timeout_s": case.stall_timeout_s,
        "liveness_probes": sum(lifecycle.probes for lifecycle in lives),
        "liveness_failures": sum(lifecycle.failed_probes for lifecycle in lives),
        "loss": first["loss"],
    }


def _run_file(case: Case, path: Path) -> Path:
    values = {
        "steps": case.steps,
        "batch": 1,
        "warmup_steps": 0,
        "evaluate_every": case.steps * case.evaluates,
        "evaluation_samples": 1,
        "peers_to_start": case.daemons,
    }
    memory = (int(case.limit_gb * GB),)
    return write_run(
        path, _TEXT, case.model, values, context=case.context, memory=memory, **case.options
    )


def _wait(node: WatchedNode, key: str, least: int) -> dict[str, Any]:
    def reached(status: dict[str, Any]) -> bool:
        section = status["services"].get("collective", {})
        if (section.get(key) or 0) >= least:
            return True
        if section.get("data_problem") or section.get("finished"):
            raise RuntimeError(f"{key} did not reach {least}: {node.tail()}")
        return False

    return dict(node.wait_until(reached, _WAIT_S)["services"]["collective"])
