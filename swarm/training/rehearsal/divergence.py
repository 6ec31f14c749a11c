"""The KL divergence from the base model, over its likeliest tokens and one class for all others.

A soft label is (3, K) float32: K tokens, their probabilities, and the share of each that forms a
class of its own. The share falls to zero at the last token. The loss therefore does not jump when
another machine's rounding puts another token in that place.
"""

from __future__ import annotations

from typing import Final

import torch
from torch import Tensor, nn

from murmura.protocols.run.training import RehearsalSpec
from murmura.swarm.inputs.huggingface.loss import Objective, example_losses, map_logits

_TOKENS: Final = 64
_SHARE_MAX: Final = 0.99
"""Keeps the last class, whose probability is a difference, far above the rounding error."""
_TINY: Final = 1e-30


@torch.no_grad()
def soft_labels(base: nn.Module, x: Tensor, targets: Tensor) -> Tensor:
    """Return the base model's prediction of each target, (N, 3, K) on the host."""
    return map_logits(base, x, targets, lambda logits, _: soft_labels_of(logits)).cpu()


def soft_labels_of(logits: Tensor) -> Tensor:
    """Map (N, vocabulary) to (N, 3, K)."""
    top, tokens = logits.float().log_softmax(dim=1).topk(min(_TOKENS, logits.size(1)))
    shares = _SHARE_MAX * (1 - (top[:, -1:] - top).exp())
    return torch.stack((tokens.float(), top.exp(), shares), dim=1)


def blank_labels(count: int) -> Tensor:
    """Return soft labels that teach nothing, at the cost of real ones."""
    return torch.zeros(count, 3, _TOKENS)


def divergence(logits: Tensor, labels: Tensor) -> Tensor:
    """Return the loss (N,) of logits (N, vocabulary) for soft labels (N, 3, K)."""
    tokens, wanted, shares = labels.unbind(dim=1)
    log_found = logits.float().log_softmax(dim=1).gather(1, tokens.long())
    top = (shares * wanted * (_log(wanted) - log_found)).sum(dim=1)
    rest_wanted = 1 - (shares * wanted).sum(dim=1)
    rest_found = 1 - (shares * log_found.exp()).sum(dim=1)
    return top + rest_wanted * (_log(rest_wanted) - _log(rest_found))


def mixed_losses(
    spec: RehearsalSpec, module: nn.Module, x: Tensor, targets: Tensor, soft: Tensor, *, taught: int
) -> Tensor:
    """Like `example_losses`, where all rows after the first `taught` are rehearsed.

    Args:
      soft: the labels of the rehearsed rows.
    """
    targets = targets.to("cpu", copy=True)
    is_target = targets[:, 1:] >= 0
    counts = is_target[taught:].sum(dim=1)
    targets.view(torch.float32)[taught:, 0] = counts * spec.share / spec.weight
    tokens = targets[:taught, 1:][is_target[:taught]]
    certain = soft.new_zeros((len(tokens), *soft.shape[1:]))  # these give the cross entropy
    certain[:, 0, 0] = tokens
    certain[:, 1:, 0] = 1.0
    return example_losses(module, x, targets, Objective(torch.cat((certain, soft)), divergence))


def _log(probabilities: Tensor) -> Tensor:
    return probabilities.clamp(min=_TINY).log()
