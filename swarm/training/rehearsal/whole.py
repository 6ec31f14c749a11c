"""Rehearsal with a whole model.

A rehearsed conversation is appended to the row of a sample, so it follows that sample into
microbatches and onto other devices, and no count of samples changes. Its first target is a mark
with its index. The loss moves it to a row of its own.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Final, cast

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.corpus.order import sample_at
from murmura.swarm.inputs.data.corpus.samplers import collate
from murmura.swarm.inputs.data.sequences import IGNORED, PADDING
from murmura.swarm.inputs.huggingface.loss import example_losses
from murmura.swarm.inputs.huggingface.untuned import Untuned, in_float32
from murmura.swarm.runtime.hosting.device import send
from murmura.swarm.training.rehearsal.divergence import blank_labels, mixed_losses, soft_labels
from murmura.swarm.training.rehearsal.rows import rehearsed_rows, turn_at

if TYPE_CHECKING:
    from murmura.swarm.inputs.huggingface.causal_lm import CausalLm

_FIRST_MARK: Final = IGNORED - 1
"""Marks count down from here."""
_TOKENS_AT_ONCE: Final = 512


class Rehearsal:
    """The conversations of a run that rehearses, and their labels. Raises DataError."""

    def __init__(self, run: RunSpec) -> None:
        assert run.training.rehearsal is not None
        self._spec = run.training.rehearsal
        self._seed = run.seed
        batch = collate(rehearsed_rows(run), 1.0)
        self._x, self._y = (
            torch.frombuffer(buffer, dtype=torch.int32).view(batch.spec.shape)
            for buffer in (batch.inputs, batch.targets)
        )
        self._counts: list[int] = (self._y[:, 1:] >= 0).sum(dim=1).tolist()
        self._block_rows = max(1, _TOKENS_AT_ONCE // self._spec.context)
        self._labels: dict[int, Tensor] = {}

    def prepare(self, module: nn.Module | None) -> None:
        """Compute all labels now if that takes a copy of the base model. Others wait for their use."""
        if module is None:
            self._labels = dict(enumerate(map(blank_labels, self._counts)))
        elif cast("CausalLm", module).load_untuned is not None:
            self._label(module, range(len(self._x)))

    def _label(self, module: nn.Module, wanted: Iterable[int]) -> None:
        """Labels depend neither on the training so far nor, as blocks are fixed, on their order of use."""
        rows = self._block_rows
        if not (starts := {index - index % rows for index in wanted if index not in self._labels}):
            return
        with Untuned(module).model() as base, in_float32(module):
            for start in sorted(starts):
                block = slice(start, start + rows)
                labels = soft_labels(base, self._x[block], self._y[block])
                self._labels.update(enumerate(torch.split(labels, self._counts[block]), start))

    def attach(
        self, x: Tensor, y: Tensor, positions: Sequence[int], salt: bytes
    ) -> tuple[Tensor, Tensor]:
        """Append conversations to the samples (B, T) at these positions of the salt's order."""
        width = self._x.size(1)
        ends = (x != PADDING).sum(dim=1).tolist()
        x = F.pad(x, (0, width), value=PADDING)
        y = F.pad(y, (0, width), value=IGNORED)
        for row, (position, end) in enumerate(zip(positions, ends, strict=True)):
            if (turn := turn_at(position, self._spec.share)) is not None:
                index = sample_at(turn, len(self._x), f"rehearsal:{self._seed}:{salt.hex()}")
                x[row, end : end + width] = self._x[index]
                y[row, end] = _FIRST_MARK - index
        return x, y

    def losses(self, module: nn.Module, x: Tensor, y: Tensor) -> Tensor:
        """Like `example_losses`. A sample's loss includes that of its conversation."""
        y = y.cpu()
        marks = _marks(y)
        chosen = (_FIRST_MARK - y[marks]).tolist()
        x, y = without_conversations(x.cpu(), y)
        x = _stacked(x, self._x[chosen], PADDING)
        y = _stacked(y, self._y[chosen], IGNORED)
        length = int((x != PADDING).sum(dim=1).max())
        x, y = x[:, :length], y[:, :length]
        if not chosen:
            return example_losses(module, x, y)
        self._label(module, chosen)
        soft = torch.cat([self._labels[index] for index in chosen])
        taught = len(marks)
        losses = mixed_losses(self._spec, module, x, y, soft, taught=taught)
        owners = send(marks.nonzero()[:, 0], losses.device)
        return losses[:taught].index_add(0, owners, losses[taught:])


def without_conversations(x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
    """Replace what `Rehearsal.attach` has appended to the samples (B, T) by padding."""
    appended = _marks(y).cumsum(dim=1) > 0
    return x.masked_fill(appended, PADDING), y.masked_fill(appended, IGNORED)


def _marks(y: Tensor) -> Tensor:
    return F.pad(y[:, 1:] <= _FIRST_MARK, (1, 0))


def _stacked(upper: Tensor, lower: Tensor, padding: int) -> Tensor:
    width = max(upper.size(1), lower.size(1))
    return torch.cat([F.pad(t, (0, width - t.size(1)), value=padding) for t in (upper, lower)])
