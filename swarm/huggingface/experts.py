"""Computes the stacked experts of a `transformers` mixture, in place of the library's own function.

It widens only the frozen experts that a token has chosen, and follows mixed precision. Adapters are
applied beside the weights, whereas `peft` would add them to all experts in every call.

Shapes: T tokens, k experts per token, R = T * k rows, E experts, C width.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from murmura.swarm.huggingface.grouped import grouped_product

_IMPLEMENTATION: Final = "murmura"


class _Adapter(NamedTuple):
    """It adds `scale * left @ right` to a stack of weights."""

    left: Tensor
    right: Tensor
    scale: float


def route_experts(network: nn.Module) -> None:
    """Make a model's experts use this module, if their architecture lets the library choose."""
    from transformers.integrations.moe import ExpertsInterface

    ExpertsInterface.register(_IMPLEMENTATION, _forward)
    modules: list[Any] = list(network.modules())
    for experts in filter(_is_replaceable, modules):
        experts.config._experts_implementation = _IMPLEMENTATION


def separate_adapters(network: nn.Module) -> None:
    """Change how `peft` applies the adapters of experts. Their tensors stay as they are."""
    from peft.tuners.lora import ParamWrapper

    route_experts(network)
    wrappers: list[Any] = [each for each in network.modules() if isinstance(each, ParamWrapper)]
    for wrapper in wrappers:
        if _is_replaceable(wrapper.get_base_layer()) and wrapper.num_experts > 1:
            wrapper.forward = functools.partial(_pass_adapter, wrapper)
        elif all(other.base_layer is not wrapper for other in wrappers):
            # Otherwise every layer would keep its widened experts for the backward pass.
            wrapper.forward = functools.partial(checkpoint, wrapper.forward, use_reentrant=False)


def _is_replaceable(module: nn.Module) -> bool:
    """The library's `use_experts_implementation` sets these attributes."""
    return all(name in vars(module) for name in ("has_gate", "is_transposed", "config"))


def _pass_adapter(wrapper: Any, *args: Any, **kwargs: Any) -> Any:
    """There is one wrapper per stack of weights, each inside the next."""
    if not (wrapper.disable_adapters or wrapper.merged):
        (name,) = wrapper.active_adapters
        adapter = _Adapter(*wrapper.get_delta_factors(name))
        kwargs.setdefault("adapters", {})[wrapper.parameter_name] = adapter
    return wrapper.base_layer(*args, **kwargs)


def _forward(
    experts: Any,
    hidden_states: Tensor,
    top_k_index: Tensor,
    top_k_weights: Tensor,
    adapters: Mapping[str, _Adapter] | None = None,
) -> Tensor:
    """Return the weighted sum (T, C) of the outputs of each token's experts (T, k)."""
    chosen, order = top_k_index.flatten().sort()
    every = torch.arange(experts.num_experts, device=chosen.device)
    ends = torch.searchsorted(chosen, every, right=True, out_int32=True)
    dtype = _product_dtype(experts.down_proj)

    def project(name: str, x: Tensor) -> Tensor:
        x = x.to(dtype)
        weights = getattr(experts, name)
        y = grouped_product(x, weights if experts.is_transposed else weights.mT, ends)
        if adapters and name in adapters:
            left, right, scale = adapters[name]
            first, second = (left, right) if experts.is_transposed else (right.mT, left.mT)
            y += grouped_product(scale * grouped_product(x, first, ends), second, ends)
        if experts.has_bias:
            y += getattr(experts, f"{name}_bias")[chosen]
        return y

    rows = hidden_states[order // top_k_index.size(1)]  # (R, C), sorted by expert
    if experts.has_gate:
        rows = experts._apply_gate(project("gate_up_proj", rows))
    else:
        rows = experts.act_fn(project("up_proj", rows))
    rows = project("down_proj", rows)
    if experts.has_post_expert_norm:
        rows = experts._apply_post_expert_norm(rows, chosen)
    # Adding the rows by index would depend on the order of a GPU's threads.
    rows = rows.new_empty(rows.shape).index_copy_(0, order, rows)
    weighted = rows.view(*top_k_index.shape, rows.size(1)) * top_k_weights[..., None]
    return weighted.sum(dim=1).to(hidden_states.dtype)


def _product_dtype(weights: Tensor) -> torch.dtype:
    """Autocast does not cover grouped products."""
    kind = weights.device.type
    return torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else weights.dtype
