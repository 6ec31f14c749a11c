"""Checks that a pipeline's stages can be built from another run's checkpoint."""

from __future__ import annotations

from collections.abc import Collection

from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.hosted_stage import HostedStage
from murmura.swarm.pipeline.parts import stage_specs
from murmura.swarm.state.checkpoint import Checkpoint
from murmura.swarm.state.initial import check_whole


def check_start(run: RunSpec, checkpoints: Collection[Checkpoint]) -> None:
    """Tell whether all stages of a run can be made of these files. Raises StartMisfitError."""
    specs: dict[str, TensorSpec] = {}
    for stage in range(pipeline_of(run).stages):
        specs |= stage_specs(HostedStage(run, stage))
    check_whole(specs, checkpoints)
