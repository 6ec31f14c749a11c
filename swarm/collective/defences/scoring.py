"""Loss tests on a peer's own training data. All but `prepare` run on the compute thread.

A mean is tested as the plain average of the members' models, without outer rate or momentum.
"""

from __future__ import annotations

import functools
import math
import operator
import random
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final, TypeAlias

import torch
from torch import Tensor

from murmura.protocols.collective.scores import CONTEST_BATCHES, OTHER_DATA, SAME_DATA
from murmura.protocols.learning.loss_limits import Margin
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.model import Evaluator

Chunks: TypeAlias = Iterable[tuple[slice, Tensor]]
"""Values with their places in a fragment. Those for the same place add up."""

_PROBE_ROUNDS: Final = 16
"""A probe is reused for this many rounds, so a test usually takes a single forward pass."""
_BATCHES_MAX: Final = 1 << 20
_VERDICT_ROWS: Final = 8
"""Honest work often raises the loss of a row or two, most of all if their answers are short."""


@dataclass(frozen=True, slots=True)
class Harm:
    """Which vectors raise the loss beyond the margin."""

    mean: bool = False
    own: bool = False


class Scorer:
    """Args:
    has_subjects: the data at hand may be on another subject than an honest member's.
    """

    def __init__(
        self,
        outer: OuterMethod,
        evaluator: Evaluator,
        margin: Margin,
        rng: random.Random,
        *,
        has_subjects: bool = False,
    ) -> None:
        self._outer = outer
        self._evaluator = evaluator
        self._margin = margin
        self._lenient_margin = OTHER_DATA if has_subjects else margin
        self._next_batch = rng.randrange(_BATCHES_MAX)
        self._probe: Batch | None = None
        self._probe_rounds = 0
        self._probe_loss = math.inf
        """The lowest loss on the probe so far."""
        self._buffer: Tensor | None = None
        self._prepared: weakref.ref[Vector] | None = None
        """The mean that is subtracted in `_buffer`."""

    @torch.no_grad()
    def prepare(self, mean: Vector) -> None:
        """Compute the parameters that test a mean ahead of time, for a model with one fragment.

        Training may continue meanwhile. They take 4 bytes each, and their memory is kept.
        """
        parameters = self._outer.parameters
        self._prepared = None
        if self._buffer is None:
            self._buffer = spool.empty_like(parameters)
        for span in spool.spans(len(parameters)):
            torch.sub(parameters[span], mean[span], out=self._buffer[span])
            spool.release(parameters[span])
            advance()
        self._prepared = weakref.ref(mean)

    def passes_probe(self, fragment: int, mean: Vector, rows: int) -> bool:
        """Test a mean on a few rows. A failure may be noise, which `test` decides."""
        if self._probe is None or self._probe_rounds >= _PROBE_ROUNDS:
            batch = self._new_batch()
            self._probe = replace(batch, x=batch.x[:rows], y=batch.y[:rows])
            self._probe_rounds = 0
            self._probe_loss = self._loss(self._outer.parameters, self._probe)
        self._probe_rounds += 1
        loss = self._loss(self._stepped(fragment, mean), self._probe)
        if self._margin.is_exceeded(self._probe_loss, loss):
            return False
        self._probe_loss = min(self._probe_loss, loss)
        return True

    def test(self, fragment: int, mean: Vector, own: Tensor, *, strict: bool) -> Harm:
        """Test a mean on a whole new batch.

        Args:
          strict: allow only a small rise, whatever the data. Many large ones would ruin the model.
        """
        margin = SAME_DATA if strict else self._lenient_margin
        self._probe, batch = None, self._new_batch()
        harm = self._harm(fragment, mean, own, margin, [batch])
        if harm.mean and (batches := self._confirming(batch)):
            return self._harm(fragment, mean, own, margin, batches)
        return harm

    def _confirming(self, batch: Batch) -> list[Batch]:
        """Return new batches that must confirm a failed test, if this one is too small to decide."""
        count = math.ceil(_VERDICT_ROWS / max(1, len(batch.x)))
        return [self._new_batch() for _ in range(count)] if count > 1 else []

    def _harm(
        self, fragment: int, mean: Vector, own: Tensor, margin: Margin, batches: Sequence[Batch]
    ) -> Harm:
        def loss_of(parameters: Tensor) -> float:
            return sum(self._loss(parameters, batch) for batch in batches) / len(batches)

        before = loss_of(self._outer.parameters)
        after = loss_of(self._stepped(fragment, mean))
        if not margin.is_exceeded(before, after):
            return Harm()
        # A loss spike that our own training shows as well is nobody's fault.
        alone = loss_of(self._stepped(fragment, own))
        is_ours = OTHER_DATA.is_exceeded(before, alone) and alone >= after
        return Harm(mean=is_ours or not after <= alone + margin.nats, own=is_ours)

    def gauge(self, fragment: int, rows: int | None = None) -> Callable[[Chunks], float]:
        """Return a function for the rise in loss from a partial update, on rows of one new batch."""
        batch = self._new_batch()
        batch = replace(batch, x=batch.x[:rows], y=batch.y[:rows])
        before = functools.cache(lambda: self._loss(self._outer.parameters, batch))
        return lambda chunks: self._loss(self._moved(fragment, chunks), batch) - before()

    def wins(
        self,
        mean: Vector,
        pairs: Iterable[tuple[int, int]],
        batch_at: Callable[[Sequence[int]], Batch],
        *,
        at_once: int = 1,
    ) -> Iterator[bool]:
        """Yield for each pair of positions whether a mean lowers the first one's loss more.

        Args:
          at_once: the pairs that are scored before the parameters are exchanged.
        """
        vectors = self._outer.parameters, self._stepped(0, mean)
        remaining = iter(pairs)
        while samples := [batch_at([at]) for pair in islice(remaining, at_once) for at in pair]:
            before, after = (self._evaluator.sample_scores(each, samples) for each in vectors)
            gains = [_comparable(b) - _comparable(a) for b, a in zip(before, after, strict=True)]
            yield from map(operator.gt, gains[::2], gains[1::2])

    def is_worse(self, fragment: int, parameters: Tensor, margin: Margin) -> bool:
        """Tell whether other parameters of a fragment have a clearly higher loss than ours."""
        batch = self._new_batch()
        is_worse = margin.is_exceeded(*self.losses_on({fragment: parameters}, [batch]))
        if is_worse and (batches := self._confirming(batch)):
            return margin.is_exceeded(*self.losses_on({fragment: parameters}, batches))
        return is_worse

    def losses(
        self, parameters: Mapping[int, Tensor], batches: int = CONTEST_BATCHES
    ) -> tuple[float, float]:
        """Return the loss of our outer parameters, and with these in place of their fragments."""
        return self.losses_on(parameters, [self._new_batch() for _ in range(batches)])

    def losses_on(
        self, parameters: Mapping[int, Tensor], batches: Sequence[Batch]
    ) -> tuple[float, float]:
        outer = self._outer
        candidate = spool.clone(outer.parameters, None)
        for fragment, values in parameters.items():
            for span in outer.fragments.spans(fragment):
                outer.fragments.scatter(values[span], fragment, candidate, span)
                spool.release(values[span])
        ours = theirs = 0.0
        for batch in batches:
            ours += self._loss(outer.parameters, batch) / len(batches)
            theirs += self._loss(candidate, batch) / len(batches)
        return ours, theirs

    def _stepped(self, fragment: int, update: Vector) -> Tensor:
        if self._buffer is not None and self._prepared and self._prepared() is update:
            return self._buffer
        spans = self._outer.fragments.spans(fragment)
        return self._moved(fragment, ((span, update[span]) for span in spans))

    @torch.no_grad()
    def _moved(self, fragment: int, chunks: Chunks) -> Tensor:
        """Return the outer parameters minus an update. Between steps, this takes the gradient's memory."""
        fragments = self._outer.fragments
        moved = spool.clone(self._outer.parameters, None)
        for span, values in chunks:
            fragments.scatter(
                fragments.read(moved, fragment, span).sub_(values), fragment, moved, span
            )
            spool.release(values)
        return moved

    def _new_batch(self) -> Batch:
        self._next_batch += 1
        return self._evaluator.batches(self._next_batch)

    def _loss(self, parameters: Tensor, batch: Batch) -> float:
        return _comparable(self._evaluator.score(parameters, batch))


def _comparable(loss: float) -> float:
    return loss if math.isfinite(loss) else math.inf
