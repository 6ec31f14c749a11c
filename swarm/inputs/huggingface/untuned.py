"""Compute with the weights that a model or a stage had before this run."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from typing import TYPE_CHECKING, cast

import torch
from torch import nn

from murmura.swarm.runtime.hosting.device import device_of
from murmura.swarm.runtime.hosting.progress import watch_layers

if TYPE_CHECKING:
    from murmura.swarm.inputs.huggingface.causal_lm import CausalLm


class Untuned:
    """Switches adapters off, or back to those that the run continues. Raises DataError.

    For a model without adapters, it holds a frozen copy.

    Args:
      module: a `CausalLm`, already on its device.
    """

    def __init__(self, module: nn.Module) -> None:
        self._tuned = self._base = cast("CausalLm", module)
        self._overrides = list(_adapter_overrides(self._tuned))
        if self._tuned.load_untuned is not None:
            self._base = self._tuned.load_untuned().to(device_of(module)).eval()
            self._base.activations = self._tuned.activations
            watch_layers(self._base)

    @contextmanager
    def model(self) -> Iterator[CausalLm]:
        """Yield the model before tuning, without gradients. Do not use the tuned one meanwhile."""
        self._base.activation_budget = self._tuned.activation_budget
        with ExitStack() as stack, torch.no_grad():
            for owner, name, value in self._overrides:
                attributes = vars(owner)
                if name in attributes:
                    stack.callback(attributes.update, {name: attributes[name]})
                else:
                    stack.callback(attributes.pop, name)
                attributes[name] = value
            yield self._base


def _adapter_overrides(module: CausalLm) -> Iterator[tuple[nn.Module, str, object]]:
    """Yield the attributes that undo this run's tuning.

    Other threads read the parameters and their `requires_grad`, which peft's public switch changes.
    A plain attribute hides a parameter only from the forward pass.
    """
    initial = module.initial_adapters
    if not initial:
        layers = (each for each in module.modules() if hasattr(each, "_disable_adapters"))
        yield from ((layer, "_disable_adapters", True) for layer in layers)
    device = device_of(module)
    for name in initial:
        initial[name] = initial[name].to(device)
        path, _, attribute = name.rpartition(".")
        yield module.network.get_submodule(path), attribute, initial[name]


def in_float32(module: nn.Module) -> AbstractContextManager[object]:
    """Return a context that suspends mixed precision on a module's device."""
    return torch.autocast(device_of(module).type, enabled=False)
