"""A small gossip run."""

from __future__ import annotations

from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.run import AdamWSpec, DigitsSpec, MlpSpec, RunSpec, TrainingSpec
from murmura.swarm.training.learner.task import open_task

RUN = RunSpec(
    name="tiny",
    mode="gossip",
    data=DigitsSpec(kind="digits"),
    model=MlpSpec(kind="mlp", layers=2, width=16),
    optimizer=AdamWSpec(warmup_steps=2),
    training=TrainingSpec(batch=8, steps=8, evaluate_every=0),
    table=GossipSpec(),
)
TASK = open_task(RUN)
