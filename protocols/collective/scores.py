"""Thresholds for updates, shards and means. README.md explains the tests.

A size is the root mean square of a vector's elements.
"""

from __future__ import annotations

import math
import random
import statistics
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.learning.loss_limits import Margin

SIZE_RATIO_MAX: Final = 8.0
"""Honest updates of equal work differ by a factor of 2 or less."""
SMALL_CHANGE: Final = 0.1
"""No update is too large below this share of the parameters' size, whatever the learning rates."""
_MEAN_RATIO_MAX: Final = 2.0
_FALSE_SUM_RATIO: Final = 4.0
"""Leaves room for the difference between an owner's size limits and ours."""
SMALL_GROUP_MAX: Final = 8
"""Among this many members, the medians of a single round are too uncertain to rely on."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """What one peer knows about the size of honest updates."""

    own: float
    """Its update in this round."""
    recent: float
    """Its largest in recent rounds; 0 before the first."""
    parameters: float

    def limit(self, usual: float) -> float:
        if not usual:
            return math.inf
        return max(SIZE_RATIO_MAX * usual, SMALL_CHANGE * self.parameters)

    def update_limits(self, sizes: Sequence[float], work: Sequence[float], own: int) -> list[float]:
        """Return the largest acceptable size of each member's update, given all of them.

        Each is compared with the median of the others, with an allowance for having done more work.
        """
        limits = []
        for member, done in enumerate(work):
            floor = self.recent if member == own else max(self.recent, self.own)
            others = [
                max(size, floor) * max(1.0, done / work[other])
                for other, size in enumerate(sizes)
                if other != member and work[other]
            ]
            # A single other member is no measure of our own update.
            is_known = others and (floor or len(others) > 1)
            limits.append(
                self.limit(statistics.median_high(others) if is_known else floor * max(1.0, done))
            )
        return limits

    def shard_limit(self, own_size: float, work: Sequence[float], own: int) -> float:
        """Return the largest acceptable size of a shard of the mean, given our update's there."""
        usual = max(self.recent, self.own, own_size if work[own] else 0.0)
        return self.limit(usual * max(1.0, max(work) / max(1.0, work[own])))

    def is_unusual(self, mean_size: float, work: Sequence[float], own: int) -> bool:
        """Tell whether a mean is clearly larger than our update. Averaging makes honest ones smaller."""
        allowance = max(1.0, statistics.median_high(work) / max(1.0, work[own]))
        return mean_size > _MEAN_RATIO_MAX * allowance * (self.own or self.recent or math.inf)


def is_false_sum(ratio: float, workers: int, members: int) -> bool:
    """Tell whether a shard is too large to be a sum of bounded updates, so its owner is at fault.

    The bounds follow the median update, which a third of the members must be too few to set.

    Args:
      ratio: the shard's size over its limit.
      workers: those with work in this mean.
      members: those of recent rounds.
    """
    return ratio > _FALSE_SUM_RATIO and workers > max(SMALL_GROUP_MAX, 2 * members / 3)


SAME_DATA: Final = Margin(0.05, 0.02)
OTHER_DATA: Final = Margin(1.0, 0.5)
"""Work on other data may raise a member's loss considerably, most of all after it trained alone."""
STATE_MARGIN: Final = Margin(0.25, 0.1)
STATE_RATIO_MAX: Final = 100.0
"""The size of a fetched state's parameters and momentum, over the limit of one update."""

CONTEST_BATCHES: Final = 8
_GAIN_PER_DOUBLING: Final = 0.005
"""The share by which twice the steps must lower the loss. Language models gain about 3%."""


def shows_more_work(further: tuple[int, float], other: tuple[int, float]) -> bool:
    """Tell whether a model's loss is as low as its lead demands. Each is a step and a loss."""
    doublings = math.log2(max(1.0, further[0] / max(1, other[0])))
    return further[1] < other[1] * (1 - _GAIN_PER_DOUBLING * doublings)


def lead_positions(end: int, samples: int, rng: random.Random) -> list[int]:
    """Return a position for each batch of a contest, spread over the last samples before `end`.

    A false `end` cannot narrow their range, so a model must have learned that many samples.
    """
    start = max(0, end - samples)
    shares = ((index + rng.random()) / CONTEST_BATCHES for index in range(CONTEST_BATCHES))
    return [start + int(share * samples) for share in shares]


_TESTED_SHARE: Final = 1 / 16
"""The tested share of a round's samples. At a third of a step per forward pass, this adds 2%."""


def probe_rows(samples: float, batch: int) -> int:
    """Return how many samples test the mean of a round in which a peer trained `samples`."""
    return max(1, min(batch, int(samples * _TESTED_SHARE)))


@dataclass(frozen=True, slots=True)
class Comparison:
    """The inner products of a member's vector and our update, in the same range."""

    square: float
    own_square: float
    product: float
    rounds: float = 1.0
    """The rounds over which both are summed. Noise cancels in a sum, which raises its cosine."""

    @property
    def cosine(self) -> float:
        return self.product / (math.sqrt(self.square * self.own_square) or 1.0)


class Noise:
    """How much the cosine between two honest updates varies. Small or converged models have more."""

    def __init__(self) -> None:
        self.deviation = _COSINE_NOISE
        self._cosines: Mapping[PeerID, float] = {}
        self._work = deque[float](maxlen=_NOISE_ROUNDS)

    @property
    def latest(self) -> float:
        """The deviation in the latest round. If that was unusually short, earlier ones understate it."""
        cosines = self._cosines.values()
        if len(cosines) < SMALL_GROUP_MAX or 2 * self._work[-1] > max(self._work):
            return self.deviation
        usual = statistics.median(cosines)
        spread = statistics.median_high(abs(cosine - usual) for cosine in cosines)
        return max(self.deviation, math.sqrt(2) * spread)  # that of a difference between two

    def observe(self, cosines: Mapping[PeerID, float], work: float) -> None:
        """Record the cosines between the others' updates and ours, and the work in ours."""
        self._work.append(work)
        earlier = self._cosines
        self._cosines = cosines
        if changes := [now - earlier[peer] for peer, now in cosines.items() if peer in earlier]:
            trend = statistics.median(changes) if len(changes) > 4 else 0.0
            usual = statistics.median_high(abs(change - trend) for change in changes)
            self.deviation += (usual - self.deviation) / _NOISE_ROUNDS


_NOISE_ROUNDS: Final = 8
_LENGTH_RATIO_MAX: Final = 1.3
_COSINE_NOISE: Final = 0.05
_ALIGNED_RATIO: Final = 1.6
"""How much longer still an update may be if its direction is as usual."""
_DEVIATIONS: Final = 6
_SUPPORT_MIN: Final = 0.6
_SUPPORT_MAX: Final = 4.0
_OTHER_LENGTH_MAX: Final = 2.0
_OPPOSED_MAX: Final = 0.1
"""The share of a member's update that a shard may undo, if the data differs."""

# `update_scores` and `shard_scores` assume the same data everywhere. A member's score above 1 is
# a fault, and above `CLEAR` a reason to reject the mean.
CLEAR: Final = 2.0
OWN_SHARD: Final = 0.75
"""A peer looks for the cause of its own shard's score before others would count a fault."""
SUMMED_LIKENESS: Final = 0.8
"""Summed shards keep the bias of updates that their owner has since begun to ignore."""
NEGLIGIBLE_RATIO: Final = 1 / 4
FRESH_RATIO_MAX: Final = 3.0
"""A new optimizer's update over our typical shard, also where older ones have almost stopped."""


def typical_size(shards: Mapping[int, Comparison], lengths: Sequence[int]) -> float:
    """Return the size of our update in the median shard."""
    squares = [c.own_square / lengths[i] for i, c in shards.items() if c.own_square]
    return math.sqrt(statistics.median_low(squares or [0.0]))


def significant(
    scored: Mapping[int, float],
    compared: Mapping[int, Comparison],
    lengths: Sequence[int],
    typical: float,
) -> dict[int, float]:
    """Drop a single round's scores where both vectors are far smaller than our typical shard.

    A large group has shards with nothing but rare tokens. Their rows barely move, and all alike,
    so their direction is mostly chance. A lasting bias there still shows in the sum over rounds.
    """
    floor = NEGLIGIBLE_RATIO * typical if len(lengths) > SMALL_GROUP_MAX else 0.0
    return {
        index: score
        for index, score in scored.items()
        if max(compared[index].square, compared[index].own_square) >= lengths[index] * floor**2
    }


def update_scores(
    updates: Mapping[int, Comparison],
    work: Sequence[float],
    noise: float,
    fresh: Collection[int] = (),
) -> dict[int, float]:
    """Find updates whose length and direction, relative to ours, are unlike those of most.

    Length alone means little: an optimizer with a new state takes longer steps than an old one.

    Args:
      fresh: members whose length a new state explains. It counts only with an unusual direction.
    """
    known = {index: item for index, item in updates.items() if item.own_square}
    if len(known) < 2:
        return {}
    lengths = {i: math.sqrt(c.square / c.own_square) for i, c in known.items()}
    cosines = {i: c.cosine for i, c in known.items()}
    length = max(1.0, statistics.median_high([1.0, *lengths.values()]))
    scores = {}
    for index in known:
        longer = lengths[index] / length / max(_LENGTH_RATIO_MAX, 1 + _DEVIATIONS * noise)
        rounds = known[index].rounds
        alike = [cosines[i] for i in known if abs(known[i].rounds - rounds) <= rounds / 5]
        if 2 * len(alike) <= len(known):
            scores[index] = longer
            continue
        cosine = statistics.median_high(alike)
        # Less work gives a noisier direction.
        tolerance = (1.2 - 0.5 * work[index] / max(work)) * max(0.0, cosine) + _COSINE_NOISE
        opposed = (cosine - cosines[index]) / max(tolerance, _DEVIATIONS * noise)
        is_empty = not lengths[index] and statistics.median_high(lengths.values())
        scores[index] = max(
            min(longer, 4 * opposed),
            0.0 if index in fresh else longer / _ALIGNED_RATIO,
            opposed if cosine > _COSINE_NOISE else 0.0,
            math.inf if is_empty else 0.0,
        )
    return scores


def shard_scores(
    shards: Mapping[int, Comparison], likeness: float, noise: float
) -> dict[int, float]:
    """Find shards that are not a mean of updates like ours.

    For a mean m of interchangeable updates, the support <m, u> / <m, m> by any one of them is about
    1, whatever their number and noise. Anything that is added to m lowers it.

    Args:
      likeness: 1 if the members did as much work as we did, and less otherwise.
    """
    supports = {i: c.product / (c.square or 1.0) for i, c in shards.items() if c.own_square}
    if len(supports) < 3 or (usual := statistics.median_high(supports.values())) <= 0:
        return {}
    tolerance = max(1 - _SUPPORT_MIN, _DEVIATIONS * noise) * (3 - 2 * likeness)
    return {
        index: max(
            (1 - support / min(1.0, usual)) / tolerance, likeness * support / usual / _SUPPORT_MAX
        )
        for index, support in supports.items()
    }


def other_data_scores(shards: Mapping[int, Comparison]) -> dict[int, float]:
    """Find shards that undo our update, or dwarf it, where most do not. This holds for any data.

    The members' inner products with an honest shard average to its square. So it may oppose a
    member with unusual data, but not most of them.
    """
    known = {index: item for index, item in shards.items() if item.own_square}
    if len(known) < 3:
        return {}
    along = {i: c.product / c.own_square for i, c in known.items()}
    lengths = {i: math.sqrt(c.square / c.own_square) for i, c in known.items()}
    longest = _OTHER_LENGTH_MAX * max(1.0, statistics.median_low(lengths.values()))
    is_supported = statistics.median_high(along.values()) > 0
    return {
        index: max(lengths[index] / longest, is_supported * -along[index] / _OPPOSED_MAX)
        for index in known
    }


def dominant(pulls: Mapping[int, float]) -> list[int]:
    """Return the updates that explain a bad shard, given each one's inner product with it."""
    usual = abs(statistics.median_low(pulls.values()))
    return [index for index, pull in pulls.items() if pull > 1.5 * usual]


def rise_limit(usual: float) -> float:
    """Return the largest acceptable rise in loss from one vector, given that from a typical one."""
    return 3 * max(0.0, usual) + SAME_DATA.nats / 2


def worst(rises: Sequence[float]) -> list[int]:
    """Return the vectors that raise the loss far more than most do."""
    if len(rises) < 2:
        return []
    limit = rise_limit(statistics.median_low(rises))
    return [index for index, rise in enumerate(rises) if rise > limit]
