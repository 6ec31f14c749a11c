"""Resolves a run's `model.kind` to a built-in model or a locally installed entry point.

Code never comes from the network. A run only names a kind, which is looked up in the entry-point
group `murmura.models` on each machine. Such an entry point is a `swarm.models.contract.BuildStage`.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from importlib.metadata import entry_points
from typing import Final, TypeAlias, cast

import torch
from torch import nn

from murmura.protocols.run.model import (
    ConvnetSpec,
    InstalledModelSpec,
    LayeredModelSpec,
    MlpSpec,
    ModelSpec,
)
from murmura.swarm.models import byte_transformer, convnet, mlp
from murmura.swarm.models.classifier import SampleShape
from murmura.swarm.models.contract import BuildStage, StageModule
from murmura.swarm.models.cut import Cut, cut_for

ENTRY_POINT_GROUP: Final = "murmura.models"

BuildInstalled: TypeAlias = Callable[[InstalledModelSpec, SampleShape, int], nn.Module]

_OUTLINED_MIN: Final = 1 << 20
"""Threshold on layers x width x width. Smaller models build faster than torch loads meta kernels."""
_BUILT_IN: Final[dict[str, BuildStage]] = {"byte-transformer": byte_transformer.build}
_OF_EXTRAS: Final = {"huggingface": ("murmura.swarm.huggingface.network", "build")}
"""Kind -> module and function, imported when a run wants it."""


def build_whole(spec: ModelSpec, shape: SampleShape, seed: int) -> nn.Module:
    """Build a classifier with initial weights from the seed. Raises UnknownModelError.

    An installed classifier is a function (InstalledModelSpec, SampleShape, seed) -> nn.Module.
    """
    if isinstance(spec, MlpSpec):
        return mlp.build(spec, shape, seed)
    if isinstance(spec, ConvnetSpec):
        return convnet.build(spec, shape, seed)
    if isinstance(spec, InstalledModelSpec):
        builder = cast("BuildInstalled", _builder(spec.kind))
        return builder(spec, shape, seed)
    raise UnknownModelError(f"a model of kind {spec.kind!r} does not classify samples")


class UnknownModelError(Exception):
    """The run names a kind of model that is not installed here."""


def build_stage(
    spec: LayeredModelSpec, stages: int, stage: int, seed: int, layers: Sequence[int] = ()
) -> StageModule:
    """Build one stage with its initial weights. Raises UnknownModelError, or DataError for bad files."""
    return _builder(spec.kind)(spec, cut_for(spec, stages=stages, stage=stage, layers=layers), seed)


def build_outline(spec: LayeredModelSpec, cut: Cut) -> StageModule:
    """Build a stage for the names and shapes of its parameters. A large built-in one takes no memory."""
    is_large = spec.kind in _BUILT_IN and spec.layers * spec.width**2 >= _OUTLINED_MIN
    with torch.device("meta") if is_large else nullcontext():
        return _builder(spec.kind)(spec, cut, 0)


def _builder(kind: str) -> BuildStage:
    if kind in _BUILT_IN:
        return _BUILT_IN[kind]
    if kind in _OF_EXTRAS:
        module, name = _OF_EXTRAS[kind]
        return cast("BuildStage", getattr(importlib.import_module(module), name))
    for entry_point in entry_points(group=ENTRY_POINT_GROUP, name=kind):
        return cast("BuildStage", entry_point.load())
    raise UnknownModelError(
        f"the run needs the model {kind!r}, which is not installed here; "
        f"built in are {', '.join([*_BUILT_IN, *_OF_EXTRAS])}; install the package that offers it, then start again"
    )
