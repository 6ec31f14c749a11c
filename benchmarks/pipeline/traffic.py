"""What travels between stages, by the run's settings: bytes, time, and the loss that fewer bits cost."""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from testkit.processes.pipeline_nodes import start, step_in, write_run

STAGES: Final = 3
STEPS: Final = 100
SETTINGS: Final = {
    "through the trainer": "direct = false",
    "direct": "direct = true",
    "direct, bfloat16": 'direct = true\nactivations = "bfloat16"',
    "direct, int8": 'direct = true\nactivations = "int8"',
    "direct, link": "direct = true\n[model.link]\nwidth = 16\nstages = 3",
    "direct, link, int8": 'direct = true\nactivations = "int8"\n[model.link]\nwidth = 16\nstages = 3',
}
RUN: Final = """
name = "traffic"
[data]
pattern = "{pattern}"
sha256 = "{sha256}"
[model]
layers = 6
width = 128
context = 64
[pipeline]
stages = {stages}
microbatches = 6
{settings}
[optimizer]
lr = 3e-3
warmup_steps = 20
[training]
batch = 24
steps = {steps}
evaluate_every = 0
"""
_END_S: Final = 600.0


def measured(folder: Path, name: str) -> dict[str, Any]:
    """Train the same steps on the same text with one of the settings."""
    values = {"settings": SETTINGS[name], "stages": STAGES, "steps": STEPS}
    run = write_run(folder / f"{name}.toml", RUN, **values)
    with ExitStack() as stack:
        nodes = start(stack, folder / name, run, STAGES)
        first = nodes[0]
        first.wait_until(lambda status: step_in(status) >= 2, _END_S)
        began_s = time.monotonic()
        first.wait_until(lambda status: step_in(status) >= STEPS, _END_S)
        took_s = time.monotonic() - began_s
        statuses = [node.ask("status") for node in nodes]
    sent = sum(status["network"]["sent_bytes"] for status in statuses)
    return {
        "sent_bytes_per_token": round(sent / (STEPS * 24 * 64), 1),
        "steps_per_second": round((STEPS - 2) / took_s, 2),
        "loss": round(statuses[0]["services"]["pipeline"]["loss"], 4),
    }
