"""Forms of LoRA and of the cross entropy that allocate fewer large tensors. Only rounding differs."""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.huggingface.norms import narrowed
from murmura.swarm.runtime.hosting.device import is_large


def fuse_adapters(network: nn.Module) -> None:
    """Make linear layers add their adapter's product in place. They have no dropout and no variant."""
    from peft.tuners.lora import Linear

    for name, layer in network.named_modules():
        if type(layer) is Linear:
            layer.forward = functools.partial(_adapted, layer, name.endswith(".down_proj"))


def _adapted(layer: Any, ends_layer: bool, x: Tensor) -> Tensor:
    if layer.disable_adapters or layer.merged:
        return type(layer).forward(layer, x)  # type: ignore[no-any-return]
    (name,) = layer.active_adapters
    rows = narrowed(x.reshape(-1, x.size(-1)))
    if ends_layer and rows.is_cpu:
        # Recomputation stops at the last saved tensor, and thus omits a product that comes last.
        added: Tensor = layer.lora_B[name](layer.lora_A[name](rows) * layer.scaling[name])
        return added.add_(layer.base_layer(rows)).view(*x.shape[:-1], added.size(1))
    if rows.requires_grad and is_large(rows):
        rows, narrow = _Branch.apply(rows, layer.lora_A[name].weight.to(rows.dtype))  # type: ignore[no-untyped-call]
        y: Tensor = layer.base_layer(rows)
    else:
        y = layer.base_layer(rows)
        narrow = layer.lora_A[name](rows)
    narrow = narrow * layer.scaling[name]
    if y._base is not None:  # modifying a view would make the backward pass copy it
        y = y.clone()
    y.addmm_(narrow, layer.lora_B[name].weight.T.to(y.dtype))
    return y.view(*x.shape[:-1], y.size(1))


class _Branch(torch.autograd.Function):
    """Returns the rows for the base layer, and their product with an adapter's first matrix.

    Only the base layer uses those rows, so the adapter's gradient can be added to theirs in place.
    """

    @staticmethod
    def forward(ctx: Any, rows: Tensor, weight: Tensor) -> tuple[Tensor, Tensor]:
        ctx.save_for_backward(rows, weight)
        return rows.view_as(rows), rows @ weight.T

    @staticmethod
    def backward(ctx: Any, of_rows: Tensor, of_product: Tensor) -> tuple[Tensor, Tensor]:
        rows, weight = ctx.saved_tensors
        return of_rows.addmm_(of_product, weight), of_product.T @ rows


class _CrossEntropy(torch.autograd.Function):
    """The backward pass turns the saved log-probabilities into the gradient, so it runs only once."""

    @staticmethod
    def forward(ctx: Any, logits: Tensor, labels: Tensor) -> Tensor:
        log_probabilities = logits.log_softmax(dim=1, dtype=torch.float32)
        ctx.save_for_backward(log_probabilities, labels[:, None])
        return -log_probabilities.gather(1, labels[:, None])[:, 0]

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        log_probabilities, labels = ctx.saved_tensors
        weights = gradient[:, None]
        return log_probabilities.exp_().mul_(weights).scatter_add_(1, labels, -weights), None


def cross_entropy(logits: Tensor, labels: Tensor) -> Tensor:
    """Return the loss (N,) in float32 of logits (N, vocabulary) for labels (N,)."""
    return _CrossEntropy.apply(logits, labels)  # type: ignore[no-any-return, no-untyped-call]
