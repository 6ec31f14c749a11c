"""The pipeline demo's run and fault schedule. Pure, apart from reading the text to hash it."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

from murmura.node.commands.demo.plan import no_text, text_table
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.sampler import Dataset
from murmura.swarm.pipeline.trainer.data import dataset_of

STEPS: Final = 120
STAGES: Final = 3
REPLICAS: Final = 2
MICROBATCHES: Final = 8
SEQUENCES: Final = 4
CONTEXT: Final = 112
"""120 steps x 8 x 4 x 112 = 430,080 tokens. Four sequences to a call, because a call costs the same for one."""
STEPS_TO_JOIN: Final = 60
"""A joining node takes about 10 s to start, so a shorter run would end before it serves."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The run, and the committed step at which each event happens."""

    run: RunSpec
    run_file: Path
    kill_node_at: int
    kill_trainer_at: int
    join_at: int | None
    """None if the run is too short for a node to join."""

    @property
    def tokens(self) -> int:
        pipeline = pipeline_of(self.run)
        return pipeline.steps * self.step_tokens

    @property
    def step_tokens(self) -> int:
        pipeline = pipeline_of(self.run)
        return pipeline.microbatches * pipeline.sequences * pipeline.model.context


def make_plan(
    run_file: Path, *, data: str, steps: int, dtype: Literal["float32", "float64"]
) -> Plan:
    """Write the run file and read it back as every node will.

    Args:
      data: a file, directory or glob; empty selects the standard library's sources.
    Raises:
      NodeError: the text is missing or too short.
    """
    table, text = text_table(data)
    run_file.write_text(_run_text(table, steps=steps, dtype=dtype), "utf-8")
    run = read_run_file(run_file)
    try:
        dataset_of(text, run, Dataset)
    except DataError as error:
        raise no_text(error) from error
    return Plan(
        run=run,
        run_file=run_file,
        kill_node_at=max(1, steps // 4),
        kill_trainer_at=max(2, steps // 2),
        join_at=steps * 2 // 3 if steps >= STEPS_TO_JOIN else None,
    )


def _run_text(data: str, *, steps: int, dtype: str) -> str:
    return f"""\
name = "demo"
seed = 1

{data}
[model]
context = {CONTEXT}
dtype = "{dtype}"

[pipeline]
stages = {STAGES}
replicas_to_start = {REPLICAS}
microbatches = {MICROBATCHES}
direct = true
rebalance_s = 300

[training]
batch = {MICROBATCHES * SEQUENCES}
steps = {steps}
evaluation_samples = {8 * SEQUENCES}
"""
