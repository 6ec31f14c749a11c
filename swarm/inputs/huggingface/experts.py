"""Computes the stacked experts of a `transformers` mixture, in place of the library's own function.

It widens only the frozen experts that a token has chosen, and follows mixed precision. Adapters are
applied beside the weights, whereas `peft` would add them to all experts in every call.

Shapes: T tokens, k experts per token, R = T * k rows, E experts, C width.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from murmura.swarm.inputs.huggingface.expert_batches import ExpertBatches
from murmura.swarm.inputs.huggingface.frozen import FrozenWeight
from murmura.swarm.inputs.huggingface.grouped import PaddedRows, SortedRows
from murmura.swarm.inputs.huggingface.lean_product import lean_product
from murmura.swarm.inputs.huggingface.row_counts import prepares_shapes
from murmura.swarm.inputs.models.footprint import LEAN_BATCH_ELEMENTS
from murmura.swarm.runtime.hosting.device import autocast_dtype, has_grouped_product
from murmura.swarm.runtime.hosting.lean_experts import momentum_of

_IMPLEMENTATION: Final = "murmura"
_BATCHED: Final = "murmura_may_round"
"""The attribute of experts that are multiplied in batches."""
_STACKS: Final = ("gate_up_proj", "up_proj", "down_proj")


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


def batch_experts(network: nn.Module, may_round: Callable[[], bool]) -> None:
    """Use `ExpertBatches` on a GPU, unless torch has a kernel for these weights there."""
    modules: list[Any] = list(network.modules())
    for experts in filter(_is_replaceable, modules):
        weights = experts.down_proj
        if isinstance(weights, FrozenWeight) or not has_grouped_product(weights.device):
            setattr(experts, _BATCHED, may_round)


def lean_stacks(network: nn.Module) -> dict[str, Tensor]:
    """Return the weights of the experts that this module computes, which can be `LeanExperts`."""
    return {
        f"{path}.{name}": weights
        for path, experts in network.named_modules()
        if _is_replaceable(experts)
        for name, weights in experts.named_parameters(recurse=False)
        if name in _STACKS
    }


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
    is_lean = momentum_of(experts, "down_proj") is not None
    groups = _grouped(experts, top_k_index, is_lean=is_lean)
    # Autocast does not cover these products.
    dtype = autocast_dtype(hidden_states.device)
    dtype = dtype or (hidden_states if is_lean else experts.down_proj).dtype

    def project(name: str, x: Tensor) -> Tensor:
        x = x.to(dtype)
        weights = getattr(experts, name)
        if isinstance(groups, ExpertBatches) and (momentum := momentum_of(experts, name)):
            y = lean_product(groups, x, weights, momentum, is_transposed=experts.is_transposed)
        else:
            y = groups.product(x, weights if experts.is_transposed else weights.mT)
        if adapters and name in adapters:
            left, right, scale = adapters[name]
            first, second = (left, right) if experts.is_transposed else (right.mT, left.mT)
            y += groups.product(scale * groups.product(x, first), second)
        if experts.has_bias:
            y += getattr(experts, f"{name}_bias")[groups.experts]
        return y

    rows = hidden_states[groups.tokens]
    if experts.has_gate:
        rows = experts._apply_gate(project("gate_up_proj", rows))
    else:
        rows = experts.act_fn(project("up_proj", rows))
    rows = project("down_proj", rows)
    if experts.has_post_expert_norm:
        rows = experts._apply_post_expert_norm(rows, groups.experts)
    # Adding the rows by index would depend on the order of a GPU's threads.
    rows = groups.unsorted(rows)  # (R, C)
    weighted = rows.view(*top_k_index.shape, rows.size(1)) * top_k_weights[..., None]
    return weighted.sum(dim=1).to(hidden_states.dtype)


def _grouped(
    experts: Any, chosen: Tensor, *, is_lean: bool
) -> SortedRows | PaddedRows | ExpertBatches:
    rows = SortedRows(chosen, experts.num_experts)
    may_round = getattr(experts, _BATCHED, None)
    if not (is_lean or may_round) or not len(chosen):
        return PaddedRows(rows) if prepares_shapes(chosen.device) else rows
    elements = experts.down_proj.shape[1:].numel() * (1 + experts.has_gate)
    if may_round is None or is_lean:
        # A CPU gains nothing from batches, and single experts need no padding.
        at_once = elements if chosen.is_cpu else LEAN_BATCH_ELEMENTS
        return ExpertBatches(rows, elements, scales_rows=False, elements_max=at_once)
    return ExpertBatches(rows, elements, scales_rows=may_round())
