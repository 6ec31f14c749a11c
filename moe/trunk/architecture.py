"""The two kinds of model that daemons train with remote experts, behind one interface."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeAlias, cast

from torch import Tensor, nn

from murmura.moe.huggingface.model import ExpertSource, build_trunk
from murmura.moe.huggingface.stacking import StackedParameters
from murmura.moe.trunk.model import build_feed_forward, build_remote, expert_parameter
from murmura.protocols.moe.settings import MoeSpec, grids_of
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.run import ByteTransformerSpec, HuggingFaceSpec, RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind

LoadExpert: TypeAlias = Callable[[ExpertUID], Mapping[str, Tensor]]


class Architecture(Protocol):
    """Its methods block, and raise DataError."""

    def build_expert(self, uid: ExpertUID) -> nn.Module:
        """Build one expert with its initial weights."""
        ...

    def build_outline(self) -> nn.Module:
        """Build the trunk only for the names and shapes of its state."""
        ...

    def assemble(self, trunk: Mapping[str, Tensor], load: LoadExpert) -> Mapping[str, Tensor]:
        """Return the whole model's parameters. Experts may be loaded only when they are looked up."""
        ...


def architecture_of(run: RunSpec) -> Architecture:
    return _HuggingFace(run) if run.model.has_tokenizer else _Bytes(run)


class _Bytes:
    def __init__(self, run: RunSpec) -> None:
        self._model = run.model.require(ByteTransformerSpec)
        self._spec = run.settings(MoeSpec)
        self._seed = run.seed

    def build_expert(self, uid: ExpertUID) -> nn.Module:
        return build_feed_forward(self._model, self._spec, uid, self._seed)

    def build_outline(self) -> nn.Module:
        return build_remote(self._model, self._spec, self._seed, network=cast("Any", None))

    def assemble(self, trunk: Mapping[str, Tensor], load: LoadExpert) -> Mapping[str, Tensor]:
        return dict(trunk) | {
            expert_parameter(uid, name): tensor
            for uid in self._spec.uids(self._model.layers)
            for name, tensor in load(uid).items()
        }


class _HuggingFace:
    def __init__(self, run: RunSpec) -> None:
        self._run = run
        self._model = run.model.require(HuggingFaceSpec)

    @functools.cached_property
    def _experts(self) -> ExpertSource:
        model_kind(self._model).check(self._run.data)
        return ExpertSource(self._model, self._run.seed)

    def build_expert(self, uid: ExpertUID) -> nn.Module:
        return self._experts.build(uid)

    def build_outline(self) -> nn.Module:
        return build_trunk(self._model, self._run.seed, lambda layer: nn.Identity())

    def assemble(self, trunk: Mapping[str, Tensor], load: LoadExpert) -> Mapping[str, Tensor]:
        return StackedParameters(trunk, grids_of(self._run), load)
