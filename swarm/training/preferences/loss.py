"""The DPO loss. Shapes: B pairs, and T positions in each conversation."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.swarm.inputs.huggingface.loss import mean_weights, summed_losses
from murmura.swarm.inputs.huggingface.untuned import Untuned
from murmura.swarm.runtime.hosting.device import send


def apart(pairs: Tensor) -> Tensor:
    """Map (B, 2T, ...) to the chosen and then the rejected conversations, (2B, T, ...)."""
    return torch.cat((pairs[:, 0::2], pairs[:, 1::2]))


def together(conversations: Tensor) -> Tensor:
    """The inverse of `apart`."""
    return torch.stack(conversations.chunk(2), dim=2).flatten(1, 2)


def whole_losses(beta: float, module: nn.Module, x: Tensor, targets: Tensor) -> Tensor:
    """Like `example_losses`, for a whole model and pairs of tokens (B, 2T)."""
    with Untuned(module).model() as reference:
        before, _ = summed_losses(reference, apart(x), apart(targets))
    return pair_losses(beta, module, x, targets, before)


def pair_losses(
    beta: float, module: nn.Module, x: Tensor, targets: Tensor, before: Tensor
) -> Tensor:
    """Return a loss per pair, (B,), given the reference's `summed_losses` (2B,)."""
    targets = targets.cpu()
    after, router = summed_losses(module, apart(x), apart(targets))
    is_pair = (targets[:, 1:] >= 0).any(dim=1)  # fillers complete a validation batch
    return weighted_losses(beta, before - after, router, is_pair / mean_weights(targets))


def weighted_losses(beta: float, gains: Tensor, router: Tensor, weights: Tensor) -> Tensor:
    """Return a loss per pair, from each conversation's gain in log-probability and router loss."""
    chosen, rejected = gains.chunk(2)
    losses = F.softplus(beta * (rejected - chosen)) * send(weights, gains.device)
    return losses + router.view(2, -1).mean(dim=0)
