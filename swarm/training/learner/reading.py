"""Teacher forcing with a whole model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.data.corpus.samplers import collate, count_targets
from murmura.swarm.inputs.huggingface.loss import map_logits
from murmura.swarm.inputs.huggingface.recomputation import cross_entropy
from murmura.swarm.inputs.inference.model import Processor
from murmura.swarm.runtime.hosting.device import device_of
from murmura.swarm.training.answers.subject import Reading
from murmura.swarm.training.learner.batch import tensors_of

_BATCH_TOKENS: Final = 512
_GPU_BATCH_TOKENS: Final = 4096


@torch.no_grad()
def read_together(
    module: nn.Module, rows: Sequence[list[int]], processors: Sequence[Processor] = ()
) -> list[Reading]:
    """Read rows in batches, each of which computes their common prefix once."""
    size = max(1, _batch_tokens(module) // max(map(len, rows), default=1))
    batches = (rows[start : start + size] for start in range(0, len(rows), size))
    return [reading for batch in batches for reading in _read(module, batch, processors)]


def _batch_tokens(module: nn.Module) -> int:
    """A GPU's batch is larger if it could even be trained within the model's budget."""
    activations = getattr(module, "activations", None)
    budget = getattr(module, "activation_budget", None)
    if not (activations and budget) or device_of(module).type == "cpu":
        return _BATCH_TOKENS
    fitting: int = activations.in_mixed_precision().tokens_within(budget)
    return max(_BATCH_TOKENS, min(fitting, _GPU_BATCH_TOKENS))


def _read(
    module: nn.Module, rows: Sequence[list[int]], processors: Sequence[Processor]
) -> Iterator[Reading]:
    x, targets = tensors_of(collate(rows, 1.0))
    prefixes = (x[row, None, : at + 1].long() for row, at in (targets[:, 1:] >= 0).nonzero())

    def processed(logits: Tensor) -> Tensor:
        prefix = next(prefixes).to(logits.device)
        for processor in processors:
            logits = processor(prefix, logits.float())
        return logits

    def criterion(logits: Tensor, labels: Tensor) -> Tensor:
        losses = cross_entropy(logits, labels)
        if processors:
            logits = torch.cat([processed(each[None]) for each in logits])
        return torch.stack((losses, (logits.argmax(dim=1) != labels).float()), dim=1)

    results = map_logits(module, x, targets, criterion).cpu()
    for tokens in torch.split(results, list(map(count_targets, rows))):
        nats, misses = tokens.sum(dim=0).tolist()
        yield Reading(nats, is_exact=not misses)
