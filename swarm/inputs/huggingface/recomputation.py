"""Recompute activations in the backward pass instead of keeping them (arXiv:1604.06174)."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from typing import Any, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from murmura.swarm.inputs.huggingface.packing import attention
from murmura.swarm.inputs.models.footprint import LOSS_CHUNK_LOGITS
from murmura.swarm.runtime.hosting.progress import advance, check_interrupt

Criterion: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""Maps logits (N, vocabulary) and their labels (N, ...) to a result for each."""


@contextmanager
def recomputing(network: Any, count: int) -> Iterator[None]:
    """In this block, the first `count` decoder layers keep only their inputs."""
    from transformers.modeling_layers import GradientCheckpointingLayer

    modules = network.modules() if count else ()
    layers = [m for m in modules if isinstance(m, GradientCheckpointingLayer)][:count]
    for layer in layers:
        layer.gradient_checkpointing = True
        layer._gradient_checkpointing_func = functools.partial(_checkpoint, network.config)
    try:
        yield
    finally:
        for layer in layers:
            layer.gradient_checkpointing = False


def _checkpoint(config: Any, forward: Callable[..., Any], *args: Any) -> Any:
    # Packed attention has been switched off again by the time of the backward pass.
    contexts = nullcontext(), attention(config, config._attn_implementation)
    return checkpoint(forward, *args, use_reentrant=False, context_fn=lambda: contexts)


def logits_of(network: Any, states: Tensor) -> Tensor:
    """Apply the head, and the scaling and capping that Cohere, Granite and Gemma add to it."""
    config = network.config
    logits: Tensor = network.get_output_embeddings()(states)
    if factor := getattr(config, "logit_scale", None):
        logits = logits * factor
    if divisor := getattr(config, "logits_scaling", None):
        logits = logits / divisor
    if cap := getattr(config, "final_logit_softcapping", None):
        logits = torch.tanh(logits / cap) * cap
    return logits


def cross_entropy(logits: Tensor, labels: Tensor) -> Tensor:
    return F.cross_entropy(logits.float(), labels, reduction="none")


def chunked_cross_entropy(
    network: Any,
    states: Tensor,
    labels: Tensor,
    chunk_logits: int = LOSS_CHUNK_LOGITS,
    criterion: Criterion = cross_entropy,
) -> Tensor:
    """Return the loss of each token, (N,), from the head's input (N, width), without all logits at once."""
    rows = max(1, chunk_logits // network.config.vocab_size)
    chunks = zip(torch.split(states, rows), torch.split(labels, rows), strict=True)
    return torch.cat(
        [checkpoint(_losses, network, criterion, *c, use_reentrant=False) for c in chunks]
    )


def _losses(network: nn.Module, criterion: Criterion, states: Tensor, labels: Tensor) -> Tensor:
    advance()
    check_interrupt()
    return criterion(logits_of(network, states), labels)
