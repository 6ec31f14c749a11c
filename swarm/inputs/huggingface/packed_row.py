"""Computes a stage on a row that `swarm.inputs.data.corpus.packed` describes.

An architecture that cannot attend within a packed row gets the conversations as a padded batch.

Shapes: L positions in the row, B conversations, T positions in the longest, C width.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.swarm.inputs.data.sequences import IGNORED, SEPARATOR
from murmura.swarm.inputs.huggingface.loss import mean_weights, row_sums, token_losses
from murmura.swarm.inputs.huggingface.mixture import with_loss
from murmura.swarm.inputs.huggingface.packing import Pack, can_pack, packed_attention
from murmura.swarm.inputs.huggingface.recomputation import recomputing
from murmura.swarm.runtime.hosting.device import device_of, send


@dataclass(frozen=True, slots=True)
class PackedStage:
    """The `StageObjective` of next-token prediction. A row's loss is the mean of its samples'."""

    module: nn.Module
    samples: int
    context: int

    def forward(self, x: Tensor) -> Tensor:
        return row_by_row(lambda row: self._layout(row).activations(self.module, row), x)

    def losses(self, x: Tensor, targets: Tensor) -> Tensor:
        return row_by_row(self._loss, x, targets.cpu())

    def _loss(self, x: Tensor, targets: Tensor) -> Tensor:
        sums, router = self._layout(x).summed_losses(self.module, x, targets)
        return (sums / float(mean_weights(targets)) + router).mean(dim=0, keepdim=True)

    def _layout(self, x: Tensor) -> PackedRow:
        return PackedRow(self.module, x, self.samples, self.context)


def row_by_row(compute: Callable[..., Tensor], *batches: Tensor) -> Tensor:
    """A host joins calls of equal length, but each has its own layout."""
    rows = zip(*(torch.split(batch, 1) for batch in batches), strict=True)
    return torch.cat(list(itertools.starmap(compute, rows)))


class PackedRow:
    """The layout of tokens (1, L) or activations (1, L, C). Finding it waits for their device.

    Its methods take a `CausalLm` like `module`, and any input with this layout.
    """

    def __init__(self, module: Any, x: Tensor, conversations: int, context: int) -> None:
        is_separator = ~x.any(dim=2) if x.is_floating_point() else x == SEPARATOR
        prefix, rests = _spans_untrusted(is_separator[0].cpu(), conversations, context)
        lengths = torch.tensor([[prefix + len(rest)] for rest in rests])
        positions = torch.arange(int(lengths.max()))
        shifts = torch.tensor([[rest.start - prefix] for rest in rests])
        self._device = device_of(module)
        self._places = positions.minimum(lengths - 1) + shifts * (positions >= prefix)
        """(B, T): where each token of each conversation is in the row."""
        self._is_token = positions < lengths
        self._is_first_use = self._is_token.clone()
        self._is_first_use[1:, :prefix] = False
        self._pack = None
        if can_pack(module.network.config, len(positions)):
            is_last = positions == lengths - 1
            self._pack = Pack(self._places, is_last, self._device, is_fused=module.is_fused)

    def activations(self, module: Any, x: Tensor) -> Tensor:
        """Return the next stage's input (1, L, C)."""
        network = module.network
        is_sent = self._as_computed(self._is_first_use)
        recomputed = module.savings(is_sent.numel()).recomputed_layers
        with self._inputs(module, x) as inputs, recomputing(network, recomputed):
            output = network.base_model(**inputs, **module.options())
        y: Tensor = output.last_hidden_state.flatten(0, 1)
        y = y.index_select(0, send(is_sent.flatten().nonzero()[:, 0], self._device))
        places = send(self._places[self._is_first_use], self._device)
        y = y.new_zeros(x.size(1), y.size(1)).index_copy_(0, places, y)[None]
        balance = self._balance_losses(module, output)
        return y if balance is None else with_loss(y, balance.mean())

    def summed_losses(self, module: Any, x: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
        """Like `swarm.inputs.huggingface.loss.summed_losses`, for targets (1, L) on the host."""
        labels = self.labels(targets)
        predicts = labels != IGNORED
        with self._inputs(module, x) as inputs:
            losses, output = token_losses(
                module, self._as_computed(predicts), labels[predicts], **inputs
            )
        sums = row_sums(losses, predicts)
        balance = self._balance_losses(module, output)
        return sums, torch.zeros_like(sums) if balance is None else balance - balance.detach()

    def labels(self, targets: Tensor) -> Tensor:
        """Return the target that each position predicts, (B, T)."""
        shifted = F.pad(targets[0, 1:].long(), (0, 1), value=IGNORED)
        return shifted[self._places].masked_fill_(~self._is_first_use, IGNORED)

    def _as_computed(self, values: Tensor) -> Tensor:
        return values if self._pack is None else values[self._is_first_use][None]

    @contextmanager
    def _inputs(self, module: Any, x: Tensor) -> Iterator[dict[str, Any]]:
        inputs = module.inputs(x[0][send(self._as_computed(self._places), x.device)])
        if self._pack is None:
            yield inputs
            return
        network = module.network  # a stage's masks use a copy of its config
        with packed_attention(network.config), packed_attention(network.base_model.config):
            yield inputs | {"position_ids": self._pack.positions, "pack": self._pack}

    def _balance_losses(self, module: Any, output: Any) -> Tensor | None:
        if module.balance is None or not torch.is_grad_enabled():
            return None
        logits = output.router_logits
        if self._pack is not None:
            logits = self._pack.padded(logits)
        losses: Tensor = module.balance.losses(logits, send(self._is_token, self._device))
        return losses


def _spans_untrusted(is_separator: Tensor, count: int, context: int) -> tuple[int, list[range]]:
    """Return the length of the prefix, and the positions of each conversation's rest.

    A faulty host may garble the separators. Its row is then divided evenly, so that this stage and
    its auditor still agree, and the work stays bounded.
    """
    length = len(is_separator)
    if is_separator.sum() == count:
        gaps: list[int] = is_separator.nonzero()[:, 0].tolist()
        rests = [range(gap + 1, end) for gap, end in itertools.pairwise([*gaps, length])]
        if all(0 < len(rest) <= context - gaps[0] for rest in rests):
            return gaps[0], rests
    size = min(context, length // count)
    return 0, [range(index * size, (index + 1) * size) for index in range(count)]
