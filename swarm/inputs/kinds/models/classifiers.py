"""The model kinds `mlp` and `convnet`."""

from __future__ import annotations

from dataclasses import astuple
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from murmura.protocols.run.model import ConvnetSpec, MlpSpec
from murmura.swarm.inputs.kinds.models.base import ModelKind
from murmura.swarm.inputs.models.classifier_sizes import ClassifierSizes, SampleShape

if TYPE_CHECKING:
    from torch import nn


_COPIES: Final = 3
"""Of each feature: before and after the nonlinearity, and its gradient."""


class MlpKind(ModelKind[MlpSpec]):
    def classifier_sizes(self, shape: SampleShape) -> ClassifierSizes:
        hidden = [self.spec.width] * (self.spec.layers - 1)
        widths = [shape.channels * shape.height * shape.width, *hidden, shape.classes]
        parameters = sum((before + 1) * after for before, after in pairwise(widths))
        return ClassifierSizes(parameters, _COPIES * sum(widths))

    def build_classifier(self, shape: SampleShape, seed: int) -> nn.Module:
        from murmura.swarm.inputs.models.mlp import build

        return build(self.spec, shape, seed)


class ConvnetKind(ModelKind[ConvnetSpec]):
    def classifier_sizes(self, shape: SampleShape) -> ClassifierSizes:
        channels, height, width, classes = astuple(shape)
        parameters = 0
        features = channels * height * width + classes
        for after in self.spec.channels:
            parameters += (9 * channels + 1 + 2 * self.spec.norm) * after
            features += after * height * width
            channels, height, width = after, -(-height // 2), -(-width // 2)
        parameters += (channels * height * width + 1) * classes
        return ClassifierSizes(parameters, _COPIES * features)

    def build_classifier(self, shape: SampleShape, seed: int) -> nn.Module:
        from murmura.swarm.inputs.models.convnet import build

        return build(self.spec, shape, seed)
