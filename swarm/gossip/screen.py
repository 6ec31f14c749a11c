"""Measures received models for `protocols.gossip.trust`. Runs on the compute thread."""

from __future__ import annotations

import logging
import math
import statistics
import weakref
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from torch import Tensor

from murmura.protocols.gossip.messages import UNTESTED, SelfTest
from murmura.protocols.gossip.trust import (
    FIRST_GAINS_EVERY,
    GAIN_EVERY,
    GAINS,
    SAME_DATA,
    Finding,
    OwnLoss,
    Trust,
    probe_rows,
)
from murmura.protocols.ids import PeerID
from murmura.protocols.status.mode import SuspectRow
from murmura.swarm.gossip.arithmetic import distance
from murmura.swarm.gossip.table import Table
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import IGNORED
from murmura.swarm.runtime.hosting import finite, spool
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.model import Evaluator

log = logging.getLogger(__name__)

_UPDATE_DECAY: Final = 0.9
"""Earlier updates count too, because a neighbour may be at an earlier point of the schedule."""
_PROBE_TESTS: Final = 8
"""A probe is reused for this many tests, which shows our own progress on it."""
_FIRST_BATCH: Final = 1 << 20
"""Far from the batches that were just trained, which favour our model."""
_SELF_TEST_EVERY: Final = 4
_PREFERENCE_MIN: Final = 0.5
"""In nats. A model that has learned less cannot show that another has forgotten it."""
_PAIR_NOISE: Final = 8.0
"""An estimate of how much more honest models differ in DPO's loss, which sums over whole answers."""


class Screen:
    """Tests models by their distance, and with an evaluator by their loss.

    Args:
      same_data: all members sample from the same text.
      step_share: the share of its steps that this peer trains, if it has too little data for all.
      has_pairs: the loss is DPO's, for which shuffled labels mean nothing.
      has_subjects: see `Trust`.
    """

    def __init__(
        self,
        evaluator: Evaluator | None,
        parts: Sequence[Table],
        *,
        same_data: bool,
        step_share: float,
        has_pairs: bool = False,
        has_subjects: bool = False,
    ) -> None:
        self._has_pairs = has_pairs
        self._evaluator = evaluator
        self._parts = parts
        self._same_data = same_data
        self._step_share = step_share
        self._trust = Trust(same_data=same_data, has_subjects=has_subjects)
        self._updates = [0.0] * len(parts)
        """The length of our recent updates of each part."""
        self._probe: Batch | None = None
        self._tests = 0
        self._tested: weakref.ref[Tensor] | None = None
        self._untested = 0
        """Our snapshots since that one."""
        self._own = OwnLoss()
        self._snapshots = 0
        self._gains = deque[float](maxlen=GAINS)
        self.self_test = UNTESTED

    @property
    def refused(self) -> Mapping[PeerID, str]:
        """As `Trust.refused`. Any thread may read it."""
        return self._trust.refused

    def suspects(self) -> list[SuspectRow]:
        """Return `refused` as rows of the status."""
        return [{"peer_id": str(peer), "reason": reason} for peer, reason in self.refused.items()]

    @property
    def has_gains(self) -> bool:
        return len(self._gains) == GAINS

    @property
    def gain_every(self) -> int:
        """The steps until the next measurement. After a harmful one, each step is measured."""
        if self._gains and min(self._gains[-1], statistics.median(self._gains)) < 0:
            return 1
        return GAIN_EVERY if self.has_gains else FIRST_GAINS_EVERY

    def note_gain(self, gain: float) -> None:
        """Record one step's value for `SelfTest.gain`."""
        if math.isfinite(gain):
            self._gains.append(gain)
        if self.has_gains:
            self.self_test = SelfTest(gain=statistics.median(self._gains))

    def note_update(self, before: Tensor, after: Tensor) -> None:
        """Record how far training has moved our model (n,) since the last snapshot."""
        self._untested += 1
        for part, table in enumerate(self._parts):
            length = distance(before[table.start : table.end], after[table.start : table.end])
            if length:
                self._updates[part] = max(length, _UPDATE_DECAY * self._updates[part])
        is_due = not self.self_test.learns or self._snapshots % _SELF_TEST_EVERY == 0
        if is_due and self._evaluator and not (self._same_data or self._has_pairs):
            with suppress(DataError):  # a member without data only passes on the final model
                self.self_test = SelfTest(learns=self._is_learning(self._evaluator, before, after))
        self._snapshots += 1

    def _is_learning(self, evaluator: Evaluator, before: Tensor, after: Tensor) -> bool:
        """Tell whether our update does no harm on our data, and our labels follow from our text."""
        probe = self._test_own(evaluator, after)
        loss = self._own.loss
        if SAME_DATA.is_exceeded(self._loss(before, probe), loss):
            return False
        if not _is_text(probe):
            return True
        return self._loss(after, _with_wrong_labels(probe)) - loss > _PREFERENCE_MIN / 2

    def weights(
        self,
        own: Tensor,
        part: int,
        models: Mapping[PeerID, Tensor],
        neighbours: Collection[PeerID],
        self_tests: Mapping[PeerID, SelfTest],
    ) -> list[float]:
        """Return `Trust.judge` of received parts. `own` is our whole model (n,) as last pushed."""
        table = self._parts[part]
        ours = own[table.start : table.end]
        norm = finite.norm(ours)
        update = self._updates[part] * len(self._parts) / self._step_share or norm or 1.0
        findings = {}
        for peer, model in models.items():
            size = finite.norm(model) / norm if norm else 1.0
            found = Finding(
                distance=distance(ours, model) / update, size=size, self_test=self_tests[peer]
            )
            if self._evaluator and self._trust.needs_loss(peer, found):
                probe = self._test_own(self._evaluator, own)
                whole = _with_part(own, table, model)
                found = self._with_losses(found, probe, own=own, other=whole)
            findings[peer] = found
            spool.release(model)
        known = self.refused
        gain = min(self._gains) if self.has_gains else 0.0
        always_gains = min(self._gains, default=0.0) > 0
        own_loss = replace(
            self._own, learns=self.self_test.learns, gain=gain, always_gains=always_gains
        )
        weights = self._trust.judge(findings, own_loss, neighbours)
        for peer in self.refused.keys() - known.keys():
            log.warning("refusing a member's models: peer=%s reason=%s", peer, self.refused[peer])
        return weights

    def _test_own(self, evaluator: Evaluator, own: Tensor) -> Batch:
        """Update our loss, and return the probe on which it was computed."""
        if self._probe and self._tested and self._tested() is own:
            return self._probe
        if self._probe is None or self._tests % _PROBE_TESTS == 0:
            batch = evaluator.batches(_FIRST_BATCH + self._tests)
            rows = probe_rows(batch.y[0].numel())
            self._probe = replace(batch, x=batch.x[:rows], y=batch.y[:rows])
            self._own = OwnLoss(self._loss(own, self._probe), self._own.progress)
        else:
            loss = self._loss(own, self._probe)
            self._own = OwnLoss(loss, max(0.0, self._own.loss - loss) / max(1, self._untested))
        self._tests += 1
        self._tested = weakref.ref(own)
        self._untested = 0
        return self._probe

    def _with_losses(self, found: Finding, probe: Batch, *, own: Tensor, other: Tensor) -> Finding:
        if math.isinf(own_loss := self._own.loss):
            return found
        loss = self._loss(other, probe)
        found = replace(found, has_loss=True, rise=loss - own_loss)
        if self._has_pairs:  # the margin for other data is wide enough as it is
            return replace(found, rise=found.rise / _PAIR_NOISE) if self._same_data else found
        may_forget = _is_text(probe) and not (self._same_data or found.self_test.learns)
        if not (may_forget and SAME_DATA.is_exceeded(own_loss, loss) and math.isfinite(loss)):
            return found
        shuffled = _with_wrong_labels(probe)
        preference = self._loss(own, shuffled) - own_loss
        if preference < _PREFERENCE_MIN:
            return found
        lost = preference - (self._loss(other, shuffled) - loss)
        return replace(found, forgotten=lost / preference)

    def _loss(self, vector: Tensor, batch: Batch) -> float:
        assert self._evaluator is not None
        loss = self._evaluator.score(vector, batch)
        return loss if math.isfinite(loss) else math.inf


def _with_part(own: Tensor, table: Table, part: Tensor) -> Tensor:
    if len(part) == len(own):
        return part
    whole = spool.clone(own, None)
    whole[table.start : table.end] = part
    return whole


def _is_text(batch: Batch) -> bool:
    return batch.y.dim() == 2


def _with_wrong_labels(batch: Batch) -> Batch:
    """Reverse the order of a text's targets. The first column may hold a weight, so it stays."""
    y = batch.y.clone()
    targets = y[:, 1:]
    is_learned = targets.long() > IGNORED  # lower values mark rehearsed conversations
    targets[is_learned] = targets[is_learned].flip(0)
    return replace(batch, y=y)
