"""Checks that a pipeline's stages can be built from another run's checkpoint."""

from __future__ import annotations

from collections.abc import Collection

from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.stage.parts import stage_specs
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.initial import check_whole


def check_start(run: RunSpec, checkpoints: Collection[Checkpoint]) -> None:
    """Check that these checkpoints can initialize all stages of a run. Raises StartMisfitError."""
    specs: dict[str, TensorSpec] = {}
    for stage in range(pipeline_of(run).stages):
        specs |= stage_specs(HostedStage(run, stage))
    check_whole(specs, checkpoints)
