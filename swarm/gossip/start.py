"""Validates the file when a gossip run starts from one peer's model of another gossip run."""

from __future__ import annotations

from collections.abc import Collection

from murmura.protocols.frames import TensorSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.initial import check_whole
from murmura.swarm.runtime.state.snapshot import expected_specs
from murmura.swarm.training.learner.task import open_task


def check_start(run: RunSpec, checkpoints: Collection[Checkpoint]) -> None:
    """Check that this file provides the run's model. Raises StartMisfitError.

    Skipped if building the model needs data that is not here; a node then reports it at startup.
    """
    try:
        specs = model_specs(run)
    except DataError:
        return
    check_whole(specs, checkpoints)


def model_specs(run: RunSpec) -> dict[str, TensorSpec]:
    """Return the specs of a peer's full training state. Raises DataError."""
    hosted = HostedModule(open_task(run).build(run.seed), run.optimizer)
    return expected_specs(hosted.state())
