"""Stages as named model parts, such as `stage/2`."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.pipeline.stage.model import HostedStage
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.hosting.module import STEP
from murmura.swarm.runtime.state.part import Part
from murmura.swarm.runtime.state.snapshot import expected_specs


def part_name(stage: int) -> str:
    return f"stage/{stage}"


def stage_part(hosted: HostedStage) -> Part:
    """Describe the stage as it is now."""

    def snapshot() -> tuple[int, Mapping[str, Tensor]]:
        tensors = hosted.snapshot()
        return int(tensors[STEP]), tensors

    return Part(
        part_name(hosted.stage),
        hosted.version,
        snapshot,
        hosted.load,
        live=lambda: (hosted.version, hosted.state()),
    )


def stage_specs(hosted: HostedStage) -> dict[str, TensorSpec]:
    """Describe the tensors in a snapshot of this stage."""
    return expected_specs(hosted.state())


def parameter_specs(run: RunSpec, stage: int) -> dict[str, TensorSpec]:
    """Describe a stage's trained parameters without loading it. Raises DataError."""
    named = model_kind(run.model).build_outline(stage_cut(run, stage)).named_parameters()
    return expected_specs({name: p for name, p in named if p.requires_grad})
