"""Just One Byte in real daemons: two start, one of them is killed and resumes, and a third joins late."""

from __future__ import annotations

import hashlib
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from safetensors.numpy import load_file

from benchmarks.methods.memory import peak_memory
from benchmarks.scaling.runs import SMALL
from murmura.node.machine.control.local import LocalNode
from testkit.virtual.runs import edited, new_file

_FLAGS: Final = ("--device", "cpu", "--threads", "1", "--nice", "0", "--notices", "off")
_TIMEOUT_S: Final = 600.0
_BATCH: Final = 2
_CONTEXT: Final = 128
_TABLES: Final = """\
[optimizer]
lr = 0.015
lr_min = 0.003
warmup_steps = 0

[collective]
method = "one_byte"
local_steps = 32
peers_to_start = 2
"""


def run_file(data: Path, steps: int) -> str:
    text = new_file(data, SMALL, tokens=steps * _BATCH * _CONTEXT).partition("[optimizer]")[0]
    return edited(text, batch=_BATCH, evaluate_every=steps // 4, evaluation_samples=64) + _TABLES


def figures(data: Path, steps: int) -> tuple[dict[str, Any], dict[str, bool]]:
    """Return the figures, and whether each bound holds."""
    text = run_file(data, steps)
    with tempfile.TemporaryDirectory() as name:
        initial_loss, statuses, hashes = _train(Path(name), text, steps)
    founder, resumed, joiner = statuses
    report = {
        "payload_bytes_per_step": max(status["payload_bytes_per_step"] for status in statuses),
        "bytes_per_step_with_protocol": founder["bytes_per_step"],
        "one_byte_initial_loss": round(initial_loss, 4),
        "one_byte_final_loss": round(founder["held_out_loss"], 4),
        "identical_weights": len(set(hashes)) == 1,
        "one_byte_rounds": founder["rounds"],
        "rounds_after_kill": resumed["rounds"],
        "rounds_of_late_joiner": joiner["rounds"],
        "rounds_replayed_by_late_joiner": joiner["rounds_replayed"],
        "peak_bytes_per_parameter": peak_memory(text),
    }
    return report, {
        "payload_bytes_per_step": report["payload_bytes_per_step"] <= 16,
        "one_byte_final_loss": report["one_byte_final_loss"] < 0.9 * initial_loss,
        **{
            key: bool(report[key])
            for key in ("identical_weights", "rounds_after_kill", "rounds_of_late_joiner")
        },
    }


def _train(folder: Path, text: str, steps: int) -> tuple[float, list[dict[str, Any]], list[str]]:
    """Return the initial validation loss, and each node's final status and hash of its weights."""
    (file := folder / "run.toml").write_text(text)
    with ExitStack() as stack:

        def start(name: str, *flags: str) -> LocalNode:
            return stack.enter_context(
                LocalNode(folder / name, "--run", str(file), *_FLAGS, *flags)
            )

        founder = start("founder")
        founder.wait_ready()
        initial_loss = _wait(founder, "held_out_loss")["held_out_loss"]
        join = "--join", founder.ask("invite")["invite"]
        often = "--checkpoint-every-steps", str(max(1, steps // 16))
        killed = start("killed", *join, *often)
        _wait(founder, "step", steps // 4)
        killed.kill()
        nodes = [founder, start("killed", *join), start("joiner", *join)]
        for node in nodes[1:]:
            node.wait_ready()
        statuses = [_wait(node, "finished") for node in nodes]
        return initial_loss, statuses, list(map(_hash_of_weights, nodes))


def _wait(node: LocalNode, key: str, least: float = 1) -> dict[str, Any]:
    def section(status: dict[str, Any]) -> dict[str, Any]:
        return dict(status["services"].get("collective", {}))

    return section(node.wait_until(lambda now: (section(now).get(key) or 0) >= least, _TIMEOUT_S))


def _hash_of_weights(node: LocalNode) -> str:
    path = node.paths.state_dir / "model.safetensors"
    node.ask("export", path=str(path))
    tensors = load_file(path)
    return hashlib.sha256(b"".join(tensors[name].tobytes() for name in sorted(tensors))).hexdigest()
