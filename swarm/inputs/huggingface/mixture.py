"""The sizes of a `transformers` mixture of experts, and a loss that keeps all its experts in use.

The library's own loss pools all layers and all sequences of a call. This one has a term for each
layer and sequence (as in arXiv:2412.19437), so stages and microbatches do not change it. It adds
to the gradient only: reported losses remain the cross entropy.

Shapes: B sequences, T tokens, E experts.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

import torch
from torch import Tensor, nn

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.model import MixtureSpec


def expert_weights(network: nn.Module) -> list[Tensor]:
    """Return the matrices that the library stacks, with one for each expert of a layer."""
    named = network.named_parameters()
    return [weight for name, weight in named if ".experts." in name and weight.dim() == 3]


def mixture_of(network: Any) -> MixtureSpec | None:
    """Describe a whole model's experts, without a balance loss. None if it has none."""
    weights = expert_weights(network)
    config = network.config
    active = getattr(config, "num_experts_per_tok", getattr(config, "top_k_experts", None))
    if not weights or not isinstance(active, int) or not 0 < active <= len(weights[0]):
        return None
    parameters = sum(weight.numel() for weight in weights)
    return MixtureSpec(experts=len(weights[0]), active=active, parameters=parameters)


def has_dense_layers(config: Any) -> bool:
    """Tell whether some layers of a `qwen3_moe` model have no experts."""
    return bool(config.mlp_only_layers or config.decoder_sparse_step != 1 or not config.num_experts)


def configured_balance(config: Any) -> float:
    """Return the weight that a config gives the balance loss; 0 if the model has no such loss."""
    if not hasattr(config, "output_router_logits"):
        return 0.0
    return float(getattr(config, "router_aux_loss_coef", getattr(config, "aux_loss_coef", 0.0)))


@dataclass(frozen=True, slots=True)
class Balance:
    """The loss of arXiv:2101.03961. As in the library, it is `active` where the load is even."""

    active: int
    """Experts per token."""
    layer_weight: float

    @classmethod
    def of(cls, model: HuggingFaceSpec) -> Balance | None:
        if model.mixture is None or not model.mixture.balance:
            return None
        return cls(model.mixture.active, model.mixture.balance / model.layers)

    def losses(self, router_logits: Sequence[Tensor], counted: Tensor) -> Tensor:
        """Return each sequence's weighted loss, (B,).

        Args:
          router_logits: (B * T, E) for each layer.
          counted: (B, T), false for padding.
        """
        shares = (counted / counted.sum(1, keepdim=True).clamp(min=1)).unsqueeze(-1)
        total = shares.new_zeros(len(counted))
        for logits in router_logits:
            scores = logits.float().softmax(-1).view(*counted.shape, -1)
            chosen = torch.zeros_like(scores).scatter_(-1, scores.topk(self.active).indices, 1.0)
            load = (chosen * shares).sum(1)  # (B, E)
            total = total + scores.size(-1) * (load * (scores * shares).sum(1)).sum(-1)
        return self.layer_weight * total


def with_loss(activations: Tensor, loss: Tensor) -> Tensor:
    """Return the activations. A backward pass through them also differentiates the loss."""
    return cast("Tensor", _WithLoss.apply(activations, loss))  # type: ignore[no-untyped-call]


class _WithLoss(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, activations: Tensor, loss: Tensor) -> Tensor:
        return activations.view_as(activations)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor]:
        return gradient, gradient.new_ones(())
