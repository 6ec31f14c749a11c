"""Compute with the pretrained weights of a model or a stage that is being tuned."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn

from murmura.swarm.hosting.device import device_of
from murmura.swarm.hosting.progress import watch_layers

if TYPE_CHECKING:
    from murmura.swarm.huggingface.causal_lm import CausalLm


class Untuned:
    """Switches adapters off. For a model without any, it holds a frozen copy. Raises DataError.

    Args:
      module: a `CausalLm`, already on its device.
    """

    def __init__(self, module: nn.Module) -> None:
        self._tuned = self._base = cast("CausalLm", module)
        self._adapted: list[Any] = [m for m in module.modules() if hasattr(m, "_disable_adapters")]
        if self._tuned.load_untuned is not None:
            self._base = self._tuned.load_untuned().to(device_of(module)).eval()
            self._base.activations = self._tuned.activations
            watch_layers(self._base)

    @contextmanager
    def model(self) -> Iterator[CausalLm]:
        """Yield the model before tuning, without gradients. Do not use the tuned one meanwhile."""
        self._base.activation_budget = self._tuned.activation_budget
        # peft's public switch also clears `requires_grad`, which other threads read.
        for layer in self._adapted:
            layer._disable_adapters = True
        try:
            with torch.no_grad():
                yield self._base
        finally:
            for layer in self._adapted:
                layer._disable_adapters = False


def in_float32(module: nn.Module) -> AbstractContextManager[object]:
    """Return a context that suspends mixed precision on a module's device."""
    return torch.autocast(device_of(module).type, enabled=False)
