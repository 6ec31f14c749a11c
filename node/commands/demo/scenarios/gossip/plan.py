"""The gossip demo's run and fault schedule."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.node.commands.demo.plan import Plan, write_plan

PEERS: Final = 8
STEPS: Final = 400
TARGET: Final = 90.0
"""Accuracy in percent, over all live peers."""
BATCH_EVERY_S: Final = 0.25
"""A batch takes 1 ms, but eight nodes push 56 models after it. Two slow cores need this long, and
late pushes would slow down learning.
"""


def make_plan(run_file: Path, *, steps: int, planted: bool = False) -> Plan:
    """Write the run file, with events by mean batch count. `planted` turns off the correction."""
    text = run_text(steps) + ("correct = false\n" if planted else "")
    return write_plan(run_file, text, kill_at=steps * 9 // 20, join_at=steps // 2)


def run_text(steps: int) -> str:
    """Return the run file."""
    return f"""\
name = "digits"
mode = "gossip"
seed = 2

[data]
kind = "digits"
partition = "dirichlet"
alpha = 0.5
partitions = {PEERS}

[model]
kind = "mlp"
layers = 6
width = 64

[training]
batch = 16
steps = {steps}
evaluate_every = 10

[optimizer]
kind = "sgd"
lr = 0.04
lr_min = 0.0002
weight_decay = 0.002

[gossip]
batch_every_s = {BATCH_EVERY_S}
neighbours_to_start = {PEERS - 2}
"""
