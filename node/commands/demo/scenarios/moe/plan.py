"""The moe demo's run and fault schedule."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.node.commands.demo.plan import Plan, text_table, write_plan

NODES: Final = 5
STEPS: Final = 220
"""Steps per trainer, so that two swarms and three single-process runs fit in seven minutes."""
GRID: Final = (4, 4)
LAYERS: Final = 2


def make_plan(run_file: Path, *, data: str, steps: int, planted: bool = False) -> Plan:
    """Write the run file, with events by mean batch count. `planted` turns off the backups.

    Raises NodeError if the text is missing.
    """
    table, _ = text_table(data)
    text = _run_text(table, steps) + ("keepers = 0\n" if planted else "")
    return write_plan(run_file, text, kill_at=steps // 2, join_at=steps * 3 // 5)


def _run_text(data: str, steps: int) -> str:
    """Snapshots and lookups are rare: on slow cores, those of five nodes would crowd out training."""
    return f"""\
name = "experts"
mode = "moe"
seed = 1

{data}
[model]
kind = "byte-transformer"
layers = {LAYERS}
width = 64
heads = 4
context = 64

[optimizer]
kind = "adamw"
lr = 0.01
lr_min = 0.001
warmup_steps = {steps // 4}

[training]
batch = 8
steps = {steps}
evaluate_every = 50
evaluation_samples = 16

[moe]
grid = {list(GRID)}
k = 2
hidden = 256
nodes_to_start = {NODES}
expert_steps = {NODES * steps}
expert_rate = 0.4
snapshot_every_s = 10
announced_s = 30
refresh_s = 5
"""
