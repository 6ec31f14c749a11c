"""The collective demo's run and fault schedule."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from murmura.node.commands.demo.plan import Plan, text_table, write_plan

PEERS: Final = 4
STEPS: Final = 1200
"""Local steps per peer: 2 min for four on two cores. 40 rounds are too few for the papers' momentum."""
OUTER_RATE: Final = 0.7


def make_plan(run_file: Path, *, data: str, steps: int, planted: bool = False) -> Plan:
    """Write the run file; `planted` weakens the outer step. Raises NodeError if there is no text."""
    table, _ = text_table(data)
    text = _run_text(table, steps, OUTER_RATE / 10 if planted else OUTER_RATE)
    return write_plan(run_file, text, kill_at=steps * 2 // 5, join_at=steps // 2)


def _run_text(data: str, steps: int, outer_rate: float) -> str:
    return f"""\
name = "outer steps"
mode = "collective"
seed = 1

{data}
[model]
kind = "byte-transformer"
layers = 2
width = 64
heads = 4
context = 64

[training]
batch = 8
steps = {steps}
evaluate_every = 100
evaluation_samples = 64

[optimizer]
kind = "adamw"
lr = 1e-2
lr_min = 1e-3
warmup_steps = {steps // 8}

[collective]
local_steps = 30
outer_rate = {outer_rate:g}
outer_momentum = 0.6
fragments = 2
overlap_steps = 1
overlap_steps_max = 5
codec = "e3m0"
peers_to_start = {PEERS}
"""
