"""What a stage computes. Its host and its auditors must agree on this."""

from __future__ import annotations

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.training.objectives.base import StageObjective
from murmura.swarm.training.objectives.registry import objective_kind


def stage_objective(run: RunSpec, module: StageModule) -> StageObjective:
    """The module must be on its device already."""
    kind = objective_kind(run)
    samples = pipeline_of(run).packed_samples
    return kind.packed_stage(module, samples) if samples else kind.stage(module)
