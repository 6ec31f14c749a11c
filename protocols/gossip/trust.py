"""Decides which neighbours' models are averaged. README.md explains the tests.

A model is compared with ours and with the usual neighbour's, which is the lower median of every
neighbour's latest result. One bad neighbour of two cannot raise that, even if its model arrives
alone. If most neighbours differ from us, we are the exception, and follow them.
"""

from __future__ import annotations

import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

from murmura.protocols.gossip.messages import UNTESTED, SelfTest
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.loss_limits import Margin

SAME_DATA: Final = Margin(0.03, 0.01)
OTHER_DATA: Final = Margin(0.5, 0.15)
"""A member with Python code raised a byte model's loss on English by 0.2, and the reverse by 0.6."""
_LEARNS_OTHER_DATA: Final = Margin(2.0, 0.5)
_FAILS_OTHER_DATA: Final = Margin(0.1, 0.03)
"""These two apply if the sender passes its own test, and if it fails while we pass ours."""
_PAIR: Final = Margin(0.1, 0.03)
"""No usual neighbour shows how honest models differ. At a high rate, a smaller batch added up to 0.14."""
_PROBATION: Final = 8
"""Good models before a very far one counts. Far too high a learning rate is better at first."""
_RADIUS: Final = 3.0
"""Honest models are 1 to 2 updates apart."""
_SIZE_RATIO_MAX: Final = 16.0
_USUAL_RISES: Final = 1.5
_FORGOTTEN_MAX: Final = 0.5
_GAIN_SHARE_MIN: Final = 0.2
_FAULT_DOUBT: Final = 3
_DOUBT_MAX: Final = 24
_TEST_EVERY: Final = 4
"""After this many good models, a neighbour's loss is tested only for one in this many."""
_PROBE_ROWS_MIN: Final = 4
_PROBE_TARGETS: Final = 1024
GAINS: Final = 8
"""The measured steps behind `SelfTest.gain`."""
FIRST_GAINS_EVERY: Final = 4
GAIN_EVERY: Final = 16
"""Two forward passes in this many steps add 4% to the computation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A received model, relative to ours. The default is a model like ours."""

    distance: float = 0.0
    """In lengths of our own recent updates."""
    size: float = 1.0
    """The ratio of the norms."""
    has_loss: bool = False
    rise: float = 0.0
    """Of the loss on our data, in nats."""
    forgotten: float = 0.0
    """The share that it lacks of our model's preference for true labels over shuffled ones."""
    self_test: SelfTest = UNTESTED


@dataclass(frozen=True, slots=True)
class OwnLoss:
    """Our loss on the tested samples, and how much it falls between two pushes."""

    loss: float = 0.0
    progress: float = 0.0
    learns: bool | None = None
    gain: float = 0.0
    """The lowest of our recent values for `SelfTest.gain`."""
    always_gains: bool = False
    """All of our measured steps have lowered their loss, even if they are too few for `gain`."""


@dataclass(slots=True)
class _Record:
    latest: Finding = field(default_factory=Finding)
    tested: Finding = field(default_factory=Finding)
    """The latest that has a loss."""
    doubt: int = 0
    """A fault adds `_FAULT_DOUBT`, and a good model takes one off."""
    passed: int = 0
    """Models since the last fault."""
    reason: str = ""


class Trust:
    """One peer's records of its neighbours.

    Args:
      same_data: all members sample from the same text.
      has_subjects: they read different shards of it at any time, which may differ in subject.
    """

    def __init__(self, *, same_data: bool, has_subjects: bool = False) -> None:
        self._has_subjects = has_subjects
        self._same_data = same_data
        self._records: dict[PeerID, _Record] = {}
        self.refused: Mapping[PeerID, str] = {}
        """Why each neighbour with repeated faults is refused. Replaced, never modified."""

    def needs_loss(self, peer: PeerID, found: Finding) -> bool:
        """Tell whether a model's distance alone is not enough to judge it."""
        record = self._records.get(peer, _Record())
        is_due = record.passed < _TEST_EVERY or record.passed % _TEST_EVERY == 0
        return is_due or record.doubt > 0 or found.distance > _RADIUS

    def judge(
        self, findings: Mapping[PeerID, Finding], own: OwnLoss, neighbours: Collection[PeerID]
    ) -> list[float]:
        """Return a factor for each model's difference from ours: 1, less to clip it, or 0."""
        peers = {*neighbours, *findings}
        self._records = {peer: self._records.get(peer, _Record()) for peer in peers}
        for peer, found in findings.items():
            self._records[peer].latest = found
            if found.has_loss:
                self._records[peer].tested = found
        usual = self._usual()
        weights = [self._weigh(self._records[peer], usual, own) for peer in findings]
        self.refused = {
            peer: record.reason
            for peer, record in sorted(self._records.items())
            if record.doubt > _FAULT_DOUBT
        }
        return weights

    def _usual(self) -> Finding:
        records = self._records.values()
        if len(records) < 2:
            return Finding()
        return Finding(
            distance=statistics.median_low(r.latest.distance for r in records),
            rise=max(0.0, statistics.median_low(r.tested.rise for r in records)),
            forgotten=max(0.0, statistics.median_low(r.tested.forgotten for r in records)),
        )

    def _weigh(self, record: _Record, usual: Finding, own: OwnLoss) -> float:
        found = record.latest
        radius = _RADIUS * max(1.0, usual.distance)
        is_far = found.distance > radius
        if reason := self._fault(found, usual, own, is_far=is_far):
            record.reason = reason
            record.passed = 0
            record.doubt = min(_DOUBT_MAX, record.doubt + _FAULT_DOUBT)
            return 0.0
        record.doubt = max(0, record.doubt - 1)
        record.passed += 1
        if record.doubt >= _FAULT_DOUBT:
            return 0.0
        if not is_far:
            return 1.0
        if record.passed < _PROBATION:
            is_outvoted = len(self._records) > 1 and found.distance > 2 * radius
            return 0.0 if is_outvoted else radius / found.distance
        is_better = SAME_DATA.is_exceeded(own.loss + found.rise, own.loss)
        return 1.0 if is_better else radius / found.distance

    def _fault(self, found: Finding, usual: Finding, own: OwnLoss, *, is_far: bool) -> str:
        has_our_size = 1 / _SIZE_RATIO_MAX <= found.size <= _SIZE_RATIO_MAX
        if not has_our_size and found.distance > _RADIUS * usual.distance:
            return f"its weights are far too {'small' if found.size < 1 else 'large'}"
        if len(self._records) < 2 and not self._same_data:
            return ""  # nobody shows what other data does to our loss
        loss = own.loss + found.rise
        expected = own.loss + own.progress + _USUAL_RISES * usual.rise
        if self._margin(found, own).is_exceeded(expected, loss):
            return "its model raises the loss"
        if is_far and SAME_DATA.is_exceeded(expected, loss):
            return "its model is far from the others"
        forgets = 1 - found.forgotten < (1 - _FORGOTTEN_MAX) * (1 - usual.forgotten)
        if forgets and not found.self_test.learns:
            return "its model seems to learn wrong labels"
        gain = found.self_test.gain
        if gain is not None and own.always_gains and gain < 0:
            return "its steps raise its own loss"
        if gain is not None and own.gain > 0 and gain < _GAIN_SHARE_MIN * own.gain:
            return "its steps learn almost nothing"
        return ""

    def _margin(self, found: Finding, own: OwnLoss) -> Margin:
        if self._same_data and self._has_subjects:
            return OTHER_DATA
        if self._same_data:
            return SAME_DATA if len(self._records) > 1 else _PAIR
        if own.learns and found.self_test.learns is False:
            return _FAILS_OTHER_DATA
        return _LEARNS_OTHER_DATA if found.self_test.learns else OTHER_DATA


def probe_rows(row_targets: int) -> int:
    """Return how many rows of a batch test a model."""
    return max(_PROBE_ROWS_MIN, _PROBE_TARGETS // row_targets)


def tested_models(pushes: float) -> float:
    """Return how many of a sound neighbour's models have their loss tested."""
    first = min(pushes, _TEST_EVERY)
    return first + (pushes - first) / _TEST_EVERY


def tested_steps(steps: float) -> float:
    """Return how many of a team member's steps have their gain measured."""
    first = min(steps, GAINS * FIRST_GAINS_EVERY)
    return first / FIRST_GAINS_EVERY + (steps - first) / GAIN_EVERY
