"""Finds the implementation of a run's `[model]` table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from murmura.protocols.run import (
    ByteTransformerSpec,
    ConvnetSpec,
    HuggingFaceSpec,
    InstalledModelSpec,
    MlpSpec,
    ModelSpec,
    ScriptExpertsSpec,
    ScriptModelSpec,
)
from murmura.protocols.run.model import LayeredModelSpec
from murmura.swarm.inputs.kinds.models.base import ModelKind
from murmura.swarm.inputs.kinds.models.byte_transformer import ByteTransformerKind
from murmura.swarm.inputs.kinds.models.classifiers import ConvnetKind, MlpKind
from murmura.swarm.inputs.kinds.models.huggingface import HuggingFaceKind
from murmura.swarm.inputs.kinds.models.installed import InstalledKind
from murmura.swarm.inputs.kinds.models.script import ScriptExpertsKind, ScriptModelKind
from murmura.swarm.inputs.models.cut import cut_for

if TYPE_CHECKING:
    from murmura.swarm.inputs.models.contract import StageModule

MODEL_KINDS: Final[dict[type, type[ModelKind[Any]]]] = {
    ByteTransformerSpec: ByteTransformerKind,
    MlpSpec: MlpKind,
    ConvnetSpec: ConvnetKind,
    HuggingFaceSpec: HuggingFaceKind,
    ScriptModelSpec: ScriptModelKind,
    ScriptExpertsSpec: ScriptExpertsKind,
    InstalledModelSpec: InstalledKind,
}


def model_kind(spec: ModelSpec) -> ModelKind[ModelSpec]:
    return MODEL_KINDS[type(spec)](spec)


def build_stage(
    spec: LayeredModelSpec, stages: int, stage: int, seed: int, layers: Sequence[int] = ()
) -> StageModule:
    """Build one stage with its initial weights. Raises UnknownModelError, or DataError for bad files."""
    cut = cut_for(spec, stages=stages, stage=stage, layers=layers)
    return model_kind(spec).build_stage(cut, seed)
