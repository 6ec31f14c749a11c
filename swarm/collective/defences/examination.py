"""What one peer finds in one round: whether the mean is acceptable, and whose work is faulty.

Sizes and directions are measured on the codec thread, and losses on the compute thread.
"""

from __future__ import annotations

import functools
import math
import random
import statistics
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective import scores, sparse
from murmura.protocols.collective.attribution import EXHAUSTIVE_MAX, harmful_parts
from murmura.protocols.collective.claims import Claim
from murmura.protocols.collective.scores import Scale
from murmura.protocols.collective.trust import (
    FAMILIAR_ROUNDS,
    FAULTS_MAX,
    TRACKED_ROUNDS,
    Fault,
    Trust,
)
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.defences.drift import Drift, compare
from murmura.swarm.collective.defences.scoring import Chunks, Scorer
from murmura.swarm.runtime.averaging.all_reduce import Averaged
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.averaging.inputs import Inputs, size_of
from murmura.swarm.runtime.averaging.parts import chunk_spans
from murmura.swarm.runtime.averaging.sketch import BUCKETS, Sketcher
from murmura.swarm.runtime.hosting import spool

_BIASED: Final = Fault("its updates are unlike the other members'")
_MISMATCHED: Final = Fault("its sums do not match the updates", 0.5, of_sum=True)
_OVERSIZED_SUM: Final = Fault("its sum is far too large", of_sum=True)
_FALSE_SUM: Final = replace(_OVERSIZED_SUM, count=FAULTS_MAX)


@dataclass(frozen=True, slots=True)
class Track:
    """What is remembered of one fragment between rounds, if all members have the same data."""

    sketcher: Sketcher
    updates: Drift = field(default_factory=Drift)
    shards: Drift = field(default_factory=Drift)
    noise: scores.Noise = field(default_factory=scores.Noise)
    token_tables: Sequence[slice] = ()


class Examination:
    """Lasts from the start of a round until its mean is accepted or rejected.

    Args:
      update: this peer's, (size,).
      claim_of: bounds what a member says of its work.
    """

    def __init__(
        self,
        me: PeerID,
        fragment: int,
        update: Tensor,
        scale: Scale,
        *,
        claim_of: Callable[[Member], Claim],
        trust: Trust,
        track: Track | None,
    ) -> None:
        self._me = me
        self._fragment = fragment
        self._update = update
        self._scale = scale
        self._claim_of = functools.cache(claim_of)
        self._ignored = trust.ignored
        self._distrusted = trust.distrusted
        self._member_count = trust.member_count
        self._track = track
        self._tracked, self._familiar = map(trust.known_for, (TRACKED_ROUNDS, FAMILIAR_ROUNDS))
        self._with_faults = {peer for peer, record in trust.records.items() if record.faults >= 1}
        self.faults: dict[PeerID, Fault] = {}
        """May include this peer."""
        self.objection = ""
        """Why this peer rejects the mean; empty if it accepts it."""
        self.is_suspect = False
        """The mean has clearly faulty work in it, even if it does no measurable harm."""
        self._is_unusual = False
        """A few samples are not enough to test this mean."""
        self._typical = 0.0
        """The size of our update in the median shard."""
        self._sparse = set[int]()
        """The shards that include rows of tokens."""
        self._rare = set[int]()
        """Those of them where our update is no measure of the others'."""

    def inputs(self, members: Sequence[Member]) -> Inputs:
        """Return the bounds on our shard in an exchange among these members."""
        claims = [self._claim_of(member) for member in members]
        own = [member.peer for member in members].index(self._me)
        trusted = [float(member.peer not in self._ignored) for member in members]
        weights = [claim.weight * counts for claim, counts in zip(claims, trusted, strict=True)]
        limits = functools.partial(self._scale.update_limits, work=self._work(members), own=own)
        keeps = len(members) > 2  # in a pair, every fault is the other member's
        sketcher = self._track.sketcher if self._track and keeps else None
        return Inputs(weights if any(weights) else trusted, limits, keeps=keeps, sketcher=sketcher)

    def measure(self, averaged: Averaged) -> None:
        """Compare the updates and the shards of the mean with our own update."""
        group = averaged.group
        members = averaged.members
        sizes = [_size(averaged.vector, shard) for shard in averaged.summed]
        if self._track is None:  # the shards' tests are wide, so their owners' records count
            self._is_unusual = not self._with_faults.isdisjoint(group)
            self.is_suspect = not self._distrusted.isdisjoint(group)
        if self._me not in group:
            work = self._work((*members, Member(self._me, 1.0, 0.0)))
            self._bound_shards(averaged, sizes, work, len(group))
            return
        work = self._work(members)
        own = group.index(self._me)
        self._bound_shards(averaged, sizes, work, own)
        if averaged.inputs is not None:
            self._bound_updates(group, averaged.inputs, work, own)
        if len(group) < 3 or not work[own] or self.objection:
            return
        if self._track is None:
            self._compare_shards_of_other_data(averaged, sizes)
            return
        self._compare_shards(averaged, self._track, work, own)
        if averaged.inputs is not None and own not in self._rare:
            self._compare_updates(averaged, averaged.inputs, self._track, own)

    def passes_probe(self, averaged: Averaged, scorer: Scorer, rows: int) -> bool:
        return not self._is_unusual and scorer.passes_probe(self._fragment, averaged.vector, rows)

    def test(self, averaged: Averaged, scorer: Scorer) -> None:
        """Test the mean on a whole batch."""
        # In a pair, one objection is final. Otherwise those whom other data harms are outvoted.
        harm = scorer.test(
            self._fragment, averaged.vector, self._update, strict=len(averaged.group) > 2
        )
        if harm.own:
            self.faults[self._me] = Fault("its update raises the loss", FAULTS_MAX)
        if harm.mean:
            self.objection = "the mean raises the loss"

    def attribute(
        self, averaged: Averaged, scorer: Scorer, rows: int, rng: random.Random
    ) -> dict[PeerID, Fault]:
        """Return further faults among the shards of the mean, and among the inputs to our own.

        Args:
          rows: the samples that direct the search.
        """
        group = averaged.group
        inputs = averaged.inputs
        own = group.index(self._me) if self._me in group else None
        known = {index for index, peer in enumerate(group) if peer in self.faults}
        exact = scorer.gauge(self._fragment)
        rough = scorer.gauge(self._fragment, rows) if len(group) > EXHAUSTIVE_MAX else exact

        def search(
            parts: Sequence[int],
            joined: Callable[[Sequence[int]], Chunks],
            *,
            has_passed: bool = False,
        ) -> set[PeerID]:
            found = harmful_parts(
                parts,
                lambda some: rough(joined(some)),
                lambda some: exact(joined(some)),
                rng,
                known=known,
                first=own,
                has_passed=has_passed,
            )
            return {group[index] for index in found}

        summed = [index for index, shard in enumerate(averaged.summed) if shard]
        owners = search(
            summed, functools.partial(_shards_of, averaged), has_passed=not self.objection
        )
        senders = set()
        is_worth_search = bool(self.objection) or len(group) <= EXHAUSTIVE_MAX
        is_unexplained = is_worth_search and not (owners or self.faults)
        may_be_in_our_shard = self._me in owners or is_unexplained
        if inputs and own in summed and may_be_in_our_shard:
            skipped = self._distrusted | {self._me}
            others = [index for index, peer in enumerate(group) if peer not in skipped]
            senders = search(others, functools.partial(_mean_of, inputs))
        owners -= self.faults.keys()
        return dict.fromkeys(owners, Fault("its sum raises the loss", of_sum=True)) | dict.fromkeys(
            senders, Fault("its update raises the loss", FAULTS_MAX)
        )

    def _work(self, members: Sequence[Member]) -> list[float]:
        return [
            self._claim_of(member).work if member.peer != self._me or self._scale.own else 0.0
            for member in members
        ]

    def _bound_shards(
        self, averaged: Averaged, sizes: Sequence[float], work: Sequence[float], own: int
    ) -> None:
        lengths = list(map(_length, averaged.summed))
        whole = math.sqrt(statistics.fmean([size * size for size in sizes], lengths))
        self._is_unusual |= self._scale.is_unusual(whole, work, own)
        workers = sum(map(bool, work[: len(sizes)]))
        for index, (shard, size) in enumerate(zip(averaged.summed, sizes, strict=True)):
            if size <= self._scale.shard_limit(0.0, work, own):
                continue
            score = size / self._scale.shard_limit(_size(self._update, shard), work, own)
            if score > 1 and index != own:
                is_false = scores.is_false_sum(score, workers, self._member_count)
                self.faults[averaged.group[index]] = _FALSE_SUM if is_false else _OVERSIZED_SUM
            if score > scores.CLEAR:
                self.objection = "the mean is far too large"

    def _bound_updates(
        self, group: Sequence[PeerID], inputs: Inputs, work: Sequence[float], own: int
    ) -> None:
        if inputs.has_oversized_departed:
            self.objection = "an update is far too large"
        limits = self._scale.update_limits(inputs.sizes, work, own)
        for peer, size, limit, done in zip(group, inputs.sizes, limits, work, strict=True):
            if done and size > limit:
                self.faults[peer] = Fault("its update is far too large", FAULTS_MAX)
                if peer not in self._distrusted:
                    self.objection = "an update is far too large"

    def _sketch_shards(self, averaged: Averaged, sketcher: Sketcher) -> Tensor:
        """Return sketches of the mean and of our update in each shard, (members, 2, buckets)."""
        pairs = torch.zeros(len(averaged.summed), 2, BUCKETS)
        for pair, shard in zip(pairs, averaged.summed, strict=True):
            for span, values in _chunks(averaged.vector, shard):
                ours = self._update[span]
                sketcher.add(span.start, (values, ours), pair)
                spool.release(ours)
        return pairs

    def _compare_shards(
        self, averaged: Averaged, track: Track, work: Sequence[float], own: int
    ) -> None:
        group = averaged.group
        likeness = min(
            work[own] / max(work), statistics.median_high(filter(None, work)) / work[own]
        )
        pairs = self._sketch_shards(averaged, track.sketcher)
        compared = compare(pairs)
        lengths = list(map(_length, averaged.summed))
        self._typical = scores.typical_size(compared, lengths)
        self._sparse = sparse.sparse_shards(averaged.summed, track.token_tables)
        self._rare = {i for i in self._sparse if self._has_rare_tokens(averaged.summed[i])}

        def score(found: Mapping[int, scores.Comparison], likeness: float) -> dict[int, float]:
            scored = scores.shard_scores(found, likeness, track.noise.deviation)
            for i in self._sparse.intersection(scored):
                scored[i] = sparse.shard_score(scored[i], found[i], is_rare=i in self._rare)
            return scored

        now = scores.significant(score(compared, likeness), compared, lengths, self._typical)
        summed = track.shards.add(self._tracked_of(group), pairs)
        for scored in (now, score(summed, scores.SUMMED_LIKENESS * likeness)):
            self._record(group, scored, _MISMATCHED)
        if now.get(own, 0.0) > scores.OWN_SHARD and averaged.inputs is not None:
            pulls = (averaged.inputs.sketches @ pairs[own, 0]).tolist()
            sources = scores.dominant({i: pull for i, pull in enumerate(pulls) if work[i]})
            self._record(group, dict.fromkeys(sources, scores.CLEAR), _BIASED)

    def _has_rare_tokens(self, shard: Sequence[slice]) -> bool:
        magnitude = 0.0
        for _, ours in _chunks(self._update, shard):
            magnitude += torch.linalg.vector_norm(ours, 1).item() / _length(shard)
            spool.release(ours)
        return sparse.has_rare_tokens(magnitude, _size(self._update, shard), self._typical)

    def _compare_shards_of_other_data(self, averaged: Averaged, sizes: Sequence[float]) -> None:
        shards = {}
        for index, shard in enumerate(averaged.summed):
            products = torch.zeros(2, dtype=torch.float64)
            for span, values in _chunks(averaged.vector, shard):
                ours = self._update[span]
                products += torch.stack([ours @ ours, values @ ours])
                spool.release(ours)
            square = sizes[index] ** 2 * _length(shard)
            shards[index] = scores.Comparison(square, *products.tolist())
        self._record(averaged.group, scores.other_data_scores(shards), _MISMATCHED)

    def _compare_updates(self, averaged: Averaged, inputs: Inputs, track: Track, own: int) -> None:
        group = averaged.group
        claims = list(map(self._claim_of, averaged.members))
        work = [claim.work for claim in claims]
        idle = {i for i, c in enumerate(claims) if c.may_be_empty and not inputs.sizes[i]}
        others = {index for index, done in enumerate(work) if done} - idle - {own}
        factors = torch.tensor(
            [[1 / c.allowance(claims[own]), 1.0] if c.work else [0.0, 0.0] for c in claims]
        )
        pairs = torch.stack([inputs.sketches, inputs.sketches[own].expand(len(group), -1)], dim=1)
        pairs *= factors[:, :, None]
        now, summed = (
            {index: item for index, item in found.items() if index in others}
            for found in (compare(pairs), track.updates.add(self._tracked_of(group), pairs))
        )
        noise = track.noise
        noise.observe({group[index]: item.cosine for index, item in now.items()}, work[own])
        fresh_max = scores.FRESH_RATIO_MAX * self._typical
        fresh = {
            index
            for index, size in enumerate(inputs.sizes)
            if group[index] not in self._familiar and size * factors[index, 0] <= fresh_max
        }
        score = sparse.update_scores if own in self._sparse else scores.update_scores
        scored = score(now, work, noise.latest, fresh)
        lengths = [_length(averaged.summed[own])] * len(group)
        self._record(group, scores.significant(scored, now, lengths, self._typical), _BIASED)
        self._record(group, score(summed, work, noise.deviation), _BIASED)

    def _tracked_of(self, group: Sequence[PeerID]) -> dict[int, PeerID]:
        return {index: peer for index, peer in enumerate(group) if peer in self._tracked}

    def _record(self, group: Sequence[PeerID], scored: Mapping[int, float], fault: Fault) -> None:
        clear_count = 2 * fault.count if len(group) > scores.SMALL_GROUP_MAX else 1.0
        for index, found in scored.items():
            peer = group[index]
            is_familiar = self._familiar.issuperset(group if fault.of_sum else [peer])
            score = found if is_familiar else found / scores.CLEAR
            if score > 1 and peer != self._me:
                is_clear = score > scores.CLEAR or peer in self._with_faults
                count = clear_count if score > scores.CLEAR else fault.count
                if peer not in self.faults or self.faults[peer].count <= count:
                    self.faults[peer] = replace(fault, count=count)
                self.is_suspect |= is_clear and peer not in self._distrusted


def _shards_of(averaged: Averaged, owners: Sequence[int]) -> Chunks:
    for owner in owners:
        yield from _chunks(averaged.vector, averaged.summed[owner])


def _mean_of(inputs: Inputs, senders: Sequence[int]) -> Chunks:
    for sender in senders:
        for span, values in inputs.chunks_of(sender):
            yield span, values / len(senders)


def _size(vector: Vector, shard: Sequence[slice]) -> float:
    if isinstance(vector, Tensor) and len(shard) == 1:
        return size_of(vector[shard[0]])
    square = sum(len(values) * size_of(values) ** 2 for _, values in _chunks(vector, shard))
    return math.sqrt(square / max(1, _length(shard)))


def _length(shard: Sequence[slice]) -> int:
    return sum(span.stop - span.start for span in shard)


def _chunks(vector: Vector, shard: Sequence[slice]) -> Iterator[tuple[slice, Tensor]]:
    for piece in shard:
        yield from ((span, vector[span]) for span in chunk_spans(piece, spool.BLOCK_ELEMENTS))
