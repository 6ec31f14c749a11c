"""The size of the built-in classifiers, without building them. Torch-free."""

from __future__ import annotations

from itertools import pairwise

from murmura.protocols.run import ConvnetSpec, MlpSpec


def classifier_sizes(
    model: MlpSpec | ConvnetSpec, channels: int, height: int, width: int, classes: int
) -> tuple[int, int]:
    """Count the parameters, and the elements that training keeps for each sample."""
    parameters = 0
    features = channels * height * width
    for after in model.channels if isinstance(model, ConvnetSpec) else ():
        parameters += (9 * channels + 1 + 2 * getattr(model, "norm", 0)) * after
        features += after * height * width
        channels = after
        height = -(-height // 2)
        width = -(-width // 2)
    hidden = [model.width] * (model.layers - 1) if isinstance(model, MlpSpec) else []
    for before, after in pairwise([channels * height * width, *hidden, classes]):
        parameters += (before + 1) * after
        features += after
    return parameters, 3 * features  # before and after the nonlinearity, and a gradient
