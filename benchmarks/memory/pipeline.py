"""Pipelines with large stages. Joining daemons download their weights from the first one."""

from __future__ import annotations

import hashlib
import sysconfig
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.memory.watching import GB, WatchedNode
from benchmarks.real_models.nodes import write_run
from murmura.node.machine.control.local import stop_all
from murmura.node.stored.forecast.memory import Memory, forecasts, peak
from murmura.node.stored.run_file.reading import read_run_file

_TEXT: Final = str(Path(sysconfig.get_path("stdlib"), "argparse.py"))
_STEPS: Final = 2
_WAIT_S: Final = 3600.0


def measure_replicas(
    model: Path, folder: Path, *, context: int = 64, limit_gb: float = 6.0
) -> dict[str, Any]:
    """Two replicas train all parameters of one stage. Raises RuntimeError if their states differ."""
    values = _length(batch=4) | {"replicas_to_start": 2, "steps": 3}
    file = write_run(
        folder / "run.toml", _TEXT, model, values, stages=1, context=context, optimizer_bits=32
    )
    figures = _train(file, [int(limit_gb * GB)] * 2, forms=("full",))
    states = []
    for index in range(2):
        newest = max((folder / str(index)).glob("**/checkpoints/stage*/*.safetensors"))
        with newest.open("rb") as checkpoint:
            states.append(hashlib.file_digest(checkpoint, "sha256").digest())
    if not (equal := states[0] == states[1]):
        raise RuntimeError(f"the replicas' parameters or optimizer states differ: {figures}")
    return figures | {"replicas_equal": equal}


def measure_lora(
    model: Path, folder: Path, *, context: int = 256, limit_gb: float = 3.0
) -> dict[str, Any]:
    """Three daemons tune a 16-bit base with LoRA, and a joiner exports the adapters and the merged model.

    Audits are off, so that a joiner downloads only what it needs for training.
    """
    memory = (int(limit_gb * GB),) * 3
    file = write_run(
        folder / "run.toml",
        _TEXT,
        model,
        _length(batch=1) | {"audits": "false"},
        stages=3,
        rank=16,
        base_bits=16,
        context=context,
        memory=memory,
    )
    return _train(file, memory, forms=("adapters", "merged"))


def _length(batch: int) -> dict[str, int]:
    return {
        "steps": _STEPS,
        "batch": batch,
        "microbatches": batch,
        "warmup_steps": 0,
        "evaluate_every": _STEPS,
        "evaluation_samples": 1,
    }


def _train(file: Path, memory: Sequence[int], *, forms: Sequence[str]) -> dict[str, Any]:
    folder = file.parent
    began_s = time.monotonic()
    nodes: list[WatchedNode] = []
    with ExitStack() as stack:
        for index, limit in enumerate(memory):
            flags = ["--threads", "1", "--memory-max-mb", str(limit >> 20), "--share-text"]
            flags += ["--join", nodes[0].ask("invite")["invite"]] if index else ["--run", str(file)]
            nodes.append(WatchedNode(folder / str(index), *flags))
            stack.enter_context(nodes[-1])
            nodes[-1].wait_ready(_WAIT_S)
        sections = [_finished(node) for node in nodes]
        trained_s = time.monotonic()
        downloaded = [_downloaded_bytes(folder / str(index)) for index in range(len(nodes))]
        training_peaks = [node.peak_bytes for node in nodes]
        exports = {
            form: nodes[-1].ask(
                "export", timeout_s=_WAIT_S, path=str(folder / form), merged=form == "merged"
            )
            for form in forms
        }
        exported_s = time.monotonic()
        stop_all(nodes, _WAIT_S)
    run = read_run_file(file)
    parts = [forecasts(run)[section["stage"]] for section in sections]
    expected = [peak(run, p, Memory(m)).host_bytes for p, m in zip(parts, memory, strict=True)]
    errors = [abs(each / node.peak_bytes - 1) for each, node in zip(expected, nodes, strict=True)]
    return {
        "daemons": [
            {
                "stage": parts[index].stage,
                "parameters": parts[index].parameters,
                "peak_gb": round(node.peak_bytes / GB, 3),
                "peak_before_export_gb": round(training_peaks[index] / GB, 3),
                "forecast_gb": round(expected[index] / GB, 3),
                "weights_downloaded_gb": round(downloaded[index] / GB, 3),
                "microbatches_counted": sections[index]["microbatches_counted"],
            }
            for index, node in enumerate(nodes)
        ],
        "peak_gb": round(max(node.peak_bytes for node in nodes) / GB, 3),
        "forecast_error": round(max(errors), 3),
        "liveness_failures": sum(node.failed_probes for node in nodes),
        "expulsions": sum(section["expulsions"] for section in sections),
        "initial_validation_loss": sections[0]["initial_held_out_loss"],
        "validation_loss": sections[0]["held_out_loss"],
        "seconds": round(trained_s - began_s, 1),
        "export_seconds": round(exported_s - trained_s, 1),
        "export_bytes": {form: facts["bytes"] for form, facts in exports.items()},
    }


def _finished(node: WatchedNode) -> dict[str, Any]:
    def is_finished(status: dict[str, Any]) -> bool:
        section = status["services"].get("pipeline", {})
        if section.get("data_problem") or section.get("diverged"):
            raise RuntimeError(f"the run cannot finish: {node.tail()}")
        return (
            bool(section.get("finished"))
            and status["services"]["checkpoints"]["version"] == section["steps"]
        )

    return dict(node.wait_until(is_finished, _WAIT_S)["services"]["pipeline"])


def _downloaded_bytes(state_dir: Path) -> int:
    return sum(512 * file.stat().st_blocks for file in state_dir.glob("models/*/*.safetensors*"))
