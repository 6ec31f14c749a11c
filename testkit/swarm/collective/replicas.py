"""Replicas of a small model."""

from __future__ import annotations

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.training.learner.learner import Learner
from testkit.swarm.collective.collective_peers import RUN, TASK

SPEC = RUN.settings(CollectiveSpec)


def born() -> Replica:
    return Replica(Learner(RUN, TASK, TASK.batches(0, salt=b""), seed=RUN.seed), SPEC)
