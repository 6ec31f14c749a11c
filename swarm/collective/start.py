"""Checks that a checkpoint of another run fits a collective run that starts from it."""

from __future__ import annotations

from collections.abc import Collection

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.initial import check_whole
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task


def check_start(run: RunSpec, checkpoints: Collection[Checkpoint]) -> None:
    """Check that these checkpoints hold a valid outer state for the run. Raises StartMisfitError.

    The check is skipped if the run's data is not on this machine. A node repeats it at startup.
    """
    try:
        task = open_task(run)
        method = method_named(run.settings(CollectiveSpec).method)
    except DataError:
        return
    learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
    folder = next((checkpoint.folder for checkpoint in checkpoints), None)
    _, tensors = Replica(learner, run.settings(CollectiveSpec), method, folder).live()
    check_whole(expected_specs(tensors), checkpoints)
