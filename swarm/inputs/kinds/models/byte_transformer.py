"""The model kind `byte-transformer`."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from murmura.protocols.run import ByteTransformerSpec
from murmura.swarm.inputs.kinds.models.base import Cache, ModelKind
from murmura.swarm.inputs.models.cut import Cut

if TYPE_CHECKING:
    from torch import nn

    from murmura.swarm.inputs.models.contract import StageModule

_OUTLINED_MIN: Final = 1 << 20
"""Threshold on layers x width x width. Smaller models build faster than torch loads meta kernels."""


class ByteTransformerKind(ModelKind[ByteTransformerSpec]):
    def build_stage(self, cut: Cut, seed: int) -> StageModule:
        from murmura.swarm.inputs.models.byte_transformer import build

        return build(self.spec, cut, seed)

    def build_outline(self, cut: Cut) -> StageModule:
        import torch

        is_large = self.spec.layers * self.spec.width**2 >= _OUTLINED_MIN
        with torch.device("meta") if is_large else nullcontext():
            return self.build_stage(cut, 0)

    def open_cache(self, stage: nn.Module) -> Cache:
        from murmura.swarm.inputs.models.byte_transformer import ByteCache

        return ByteCache()
