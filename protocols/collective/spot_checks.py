"""Test whether a member that claims more speed than the planner allows has trained its samples.

A harmless update proves no work, and neither does a lower loss, which a copied or replayed update
also gives. But only training lowers the loss on a member's own samples more than on unassigned
ones (as in Gauntlet, arXiv:2505.21684). A verifier draws secret pairs with one sample of each kind.
The member wins a pair if the accepted mean improves its sample more. Without training it wins at
most half, and a sequential probability ratio test tells that from 70%.
"""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.collective.plan import CONFIRMED_MAX, Plan, Share, WorkReport
from murmura.protocols.collective.planner import SPEED_RATIO_MAX
from murmura.protocols.collective.recipe import ROUNDS_MIN, Budget

PAIRS_MAX: Final = 32
"""Per round. A pair takes four forward passes of one sample."""
_WIN: Final = math.log(0.7 / 0.5)
_LOSS: Final = math.log(0.3 / 0.5)
_TO_CONFIRM: Final = (-2.0, 7.0)
"""The scores that end a test. A member that does not train passes at most one in e^7, or 1,000."""
_TO_KEEP: Final = (-4.0, 2.0)
"""The same for a confirmed member. If it has stopped training, it fails 6 tests in 7."""
_CLAIM_RATIO: Final = 1.25
"""A claim that exceeds the accepted speed by less is not worth a test."""
_DELAY_MAX_S: Final = 600.0
_RANGES_MAX: Final = 8


@dataclass(frozen=True, slots=True)
class SpotCheck:
    """One round's part of a test."""

    name: bytes
    pairs: tuple[tuple[int, int], ...]
    """The positions of a sample that the member claims, and of an unassigned one."""
    score: float
    """The log-likelihood ratio from earlier rounds."""
    bounds: tuple[float, float]

    def score_after(self, wins: Sequence[bool]) -> float:
        return self.score + sum(_WIN if won else _LOSS for won in wins)

    def until_decided(self, outcomes: Iterable[bool]) -> tuple[bool, ...]:
        """Take only as many of the pairs' outcomes as the test needs."""
        wins: list[bool] = []
        for won in outcomes:
            wins.append(won)
            if not self.bounds[0] < self.score_after(wins) < self.bounds[1]:
                break
        return tuple(wins)


@dataclass(slots=True)
class _Record:
    is_confirmed: bool = False
    samples: int = 0
    """What it has claimed since `is_confirmed` last changed."""
    score: float | None = None
    """None between tests."""


class Verifier:
    """One peer's tests of the others. Its results reach the planner through its reports.

    Rounds are tested at random, and less often the longer a result stands. That bounds the cost of
    a fast member and of a false claim alike.
    """

    def __init__(self, own: bytes, budget: Budget, rng: random.Random) -> None:
        self._own = own
        self._budget = budget
        self._rng = rng
        self._records: dict[bytes, _Record] = {}
        """The least recently seen first."""
        self._assigned: dict[bytes, tuple[range, ...]] = {}
        self._cursor = 0
        """The fast members' positions in the latest round, and the cursor of its plan."""
        self.delay_s = 0.0
        """How long a test of the latest round may keep another member."""

    def confirmed(self, plan: Plan) -> tuple[bytes, ...]:
        known = (share.name for share in plan.shares if share.name in self._records)
        return tuple(name for name in known if self._records[name].is_confirmed)[:CONFIRMED_MAX]

    def choose(self, plan: Plan, reports: Mapping[bytes, WorkReport]) -> SpotCheck | None:
        """Return the check of a round whose mean was accepted, if one is due."""
        slowest_s = max((share.sample_s for share in plan.shares), default=0.0)
        present = (share for share in plan.shares if share.name in reports)
        fast = [share for share in present if _is_fast(share, reports[share.name], slowest_s)]
        usual_s = statistics.median_high(share.sample_s for share in plan.shares) if fast else 0.0
        self.delay_s = min(_DELAY_MAX_S, 2 * PAIRS_MAX * usual_s)
        others = [share for share in fast if share.name != self._own]
        # After an adopted state, the earlier assignments are unknown.
        earlier = self._assigned if others and plan.shares[0].start == self._cursor else {}
        self._assigned = {s.name: _assigned(s, earlier.get(s.name, ())) for s in others}
        self._cursor = plan.cursor
        due = []
        for share in others:
            known = sum(map(len, self._assigned[share.name]))
            unknown = share.backlog + share.count - known
            count = min(known, reports[share.name].samples - unknown)
            if count > 0 and self._is_due(share.name, count):
                due.append((share.name, count))
        if not due:
            return None
        name, count = self._rng.choice(due)
        # Without replacement, or the luck of a few samples would count many times.
        pairs = tuple(
            (_position(self._assigned[name], index), plan.cursor + index)
            for index in self._rng.sample(range(count), min(count, PAIRS_MAX))
        )
        record = self._records[name]
        bounds = _TO_KEEP if record.is_confirmed else _TO_CONFIRM
        return SpotCheck(name, pairs, record.score or 0.0, bounds)

    def checked(self, check: SpotCheck, wins: Sequence[bool]) -> None:
        record = self._records[check.name]
        score = check.score_after(wins)
        low, high = check.bounds
        record.score = score if low < score < high else None
        if record.score is None and record.is_confirmed != (score >= high):
            self._records[check.name] = _Record(is_confirmed=score >= high)

    def _is_due(self, name: bytes, count: int) -> bool:
        record = self._records[name] = self._records.pop(name, _Record())
        if len(self._records) > MEMBERS_MAX:
            del self._records[next(iter(self._records))]
        record.samples += count
        interval = record.samples
        if record.is_confirmed:
            interval = min(interval, self._budget.samples // ROUNDS_MIN)
        if record.score is None and self._rng.random() * interval < count:
            record.score = 0.0
        return record.score is not None


def _is_fast(share: Share, report: WorkReport, slowest_s: float) -> bool:
    """Speeds vary with the rows and the load. The planner accepts those within its cap untested."""
    exceeds_cap = SPEED_RATIO_MAX * report.sample_s < slowest_s
    return share.boost > 1 or (exceeds_cap and 0 < _CLAIM_RATIO * report.sample_s < share.sample_s)


def _assigned(share: Share, earlier: Sequence[range]) -> tuple[range, ...]:
    """Return a share's known positions in training order. Its backlog ends the earlier ones."""
    found = [range(share.start, share.start + share.count)]
    missing = share.backlog
    for positions in reversed(earlier[-_RANGES_MAX:]):
        found.append(positions[max(0, len(positions) - missing) :])
        missing -= len(found[-1])
    return tuple(filter(None, reversed(found)))


def _position(ranges: Sequence[range], index: int) -> int:
    for positions in ranges:
        if index < len(positions):
            return positions[index]
        index -= len(positions)
    raise IndexError(index)
