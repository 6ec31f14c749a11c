"""`python -m benchmarks.home_pipeline.emulated TFLOPS run ...`: a daemon with an emulated GPU.

A stage's forward and backward passes are replaced by a sleep, and return noise. The codec, the
optimizer step and everything else are the product's, on the CPU. An auditor loads and computes the
thin layers, but its comparison always passes.
"""

from __future__ import annotations

import functools
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final
from unittest import mock

import torch
from torch import Tensor

from benchmarks.home_pipeline.model import stage_seconds
from murmura.node.commands.cli import main
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.pipeline.audits import verdict
from murmura.swarm.pipeline.stage.model import HostedStage, LossResult
from murmura.swarm.pipeline.transfer.shapes import stage_cut

_FORWARD: Final = 1 / 3
"""Of both passes. The backward pass recomputes each layer."""
_LOSS: Final = 5.0


def emulate(tflops: float) -> None:
    """Patch this process."""

    @contextmanager
    def lasting(stage: HostedStage, x: Tensor, share: float) -> Iterator[None]:
        layers = len(stage_cut(stage.run, stage.stage).layers)
        seconds = stage_seconds(layers, is_last=stage.is_last, tflops=tflops)
        end_s = time.monotonic() + share * len(x) * seconds
        yield
        time.sleep(max(0.0, end_s - time.monotonic()))

    def forward(stage: HostedStage, x: Tensor, **_: Any) -> Tensor:
        with lasting(stage, x, _FORWARD):
            return _boundary(stage, x)

    def backward(
        stage: HostedStage, x: Tensor, _: Tensor, *, count: bool, **__: Any
    ) -> Tensor | None:
        with lasting(stage, x, 1 - _FORWARD):
            return _differentiate(stage, x, count=count)

    def loss(stage: HostedStage, x: Tensor, _: Tensor, *, count: bool) -> LossResult:
        with lasting(stage, x, 1.0):
            return LossResult((_LOSS,) * len(x), _differentiate(stage, x, count=count))

    def evaluate(stage: HostedStage, x: Tensor, _: Tensor) -> tuple[float, ...]:
        with lasting(stage, x, _FORWARD):
            return (_LOSS,) * len(x)

    methods: tuple[Callable[..., Any], ...] = (forward, backward, loss, evaluate)
    for method in methods:
        setattr(HostedStage, method.__name__, method)
    mock.patch.object(verdict, "deviation", return_value=0.0).start()


def _differentiate(stage: HostedStage, x: Tensor, *, count: bool) -> Tensor | None:
    if count and not stage.counted:
        stage.gradient().uniform_(-1e-3, 1e-3)
    stage.counted += count * len(x)
    return None if stage.is_first else _boundary(stage, x)


def _boundary(stage: HostedStage, x: Tensor) -> Tensor:
    return _noise(*x.shape[:2], pipeline_of(stage.run).model.width)


@functools.lru_cache(maxsize=4)
def _noise(*shape: int) -> Tensor:
    return torch.randn(shape)


if __name__ == "__main__":
    emulate(float(sys.argv.pop(1)))
    main()
