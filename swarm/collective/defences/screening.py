"""Tests each mean and each fetched state before it is applied, and runs the members' vote.

    updates -> bounded sums -> examination -> vote -> applied, or rejected and attributed

The decisions are in `protocols.collective`: `scores`, `votes`, `attribution` and `trust`.
"""

from __future__ import annotations

import functools
import logging
import math
import random
from collections import defaultdict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.collective.attribution import search_rows
from murmura.protocols.collective.events import BeginRound, Contest, FetchState
from murmura.protocols.collective.plan import Plan
from murmura.protocols.collective.scores import (
    OTHER_DATA,
    SAME_DATA,
    STATE_MARGIN,
    STATE_RATIO_MAX,
    Scale,
    probe_rows,
    shows_more_work,
)
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.collective.trust import FAULTS_MAX, Trust
from murmura.protocols.collective.votes import Tally, Vote, VoteWanted
from murmura.protocols.ids import PeerID
from murmura.protocols.status.collective import DefenceStatus
from murmura.protocols.status.mode import SuspectRow
from murmura.protocols.wire.formats import plain
from murmura.swarm.collective.defences.base import Defence, MeanRejectedError, Submission
from murmura.swarm.collective.defences.examination import Examination, Track
from murmura.swarm.collective.defences.lead_sample import LeadSample
from murmura.swarm.collective.defences.scoring import Scorer
from murmura.swarm.collective.replica import OUTER
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.averaging.all_reduce import Averaged, Averager
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.averaging.inputs import size_of
from murmura.swarm.runtime.averaging.sketch import Sketcher
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting.token_tables import token_table_names
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.training.learner.learner import Learner

log = logging.getLogger(__name__)

VOTES_SERVICE: Final = "votes"
VOTES: Final = Rpc(VOTES_SERVICE, plain(VoteWanted), plain(Vote))
_VOTE_S: Final = 30.0
_PATIENCE: Final = 4
"""Beyond `_VOTE_S`, a vote may take this many times as long as our own round did."""
_NO_FAULT: Final = Vote(accepts=True)
_SIZES_KEPT: Final = 32
_BALLOTS_KEPT: Final = 3


@dataclass(slots=True)
class _Ballot:
    round: VoteWanted
    vote: Vote = field(default_factory=Vote)
    is_testing: bool = False
    is_disputed: bool = False
    cast: trio.Event = field(default_factory=trio.Event)
    """Our own vote is final."""
    news: trio.Event = field(default_factory=trio.Event)
    """Set once the ballot is decided or disputed."""
    decided: trio.Event = field(default_factory=trio.Event)
    closed: trio.Event = field(default_factory=trio.Event)
    asking: trio.CancelScope = field(default_factory=trio.CancelScope)


def _tracks_of(replica: Replica, sketcher: Sketcher) -> dict[int, Track]:
    learner = replica.learner
    tables = token_table_names(learner.hosted.module) if isinstance(learner, Learner) else ()
    return {
        index: Track(sketcher, token_tables=replica.fragments.spans_of(index, tables))
        for index in range(len(replica.fragments))
    }


class Screening(Defence):
    """The defence of a run that is not verified."""

    def __init__(self, context: RunContext, resources: Resources, replica: Replica) -> None:
        self._me = context.me
        self._resources = resources
        self._replica = replica
        self._batch = context.run.training.batch
        self._same_data = context.run.data.is_common_text
        self._rng = rng = random.Random(context.rng.getrandbits(64))
        self._scorer: Scorer | None = None
        if evaluator := replica.learner.evaluator:
            margin = SAME_DATA if self._same_data else OTHER_DATA
            self._scorer = Scorer(
                replica.outer, evaluator, margin, rng, has_subjects=context.run.data.is_streamed
            )
            self.computes_loss = True
        self._lead: LeadSample | None = None
        if context.run.data.is_streamed and isinstance(replica.learner, Learner):
            self._lead = LeadSample(context.run, context.source, replica.learner.task, rng)
        # Another fragment's outer step would change the parameters during the preparation.
        self._prepares_tests = replica.keeps_buffers and len(replica.fragments) == 1
        self._tracks: dict[int, Track] = {}
        if self._same_data:
            self._tracks = _tracks_of(replica, Sketcher(context.rng.getrandbits(63)))
        self._rejected_in_row = 0
        self._sizes: dict[int, deque[float]] = defaultdict(lambda: deque(maxlen=_SIZES_KEPT))
        """By fragment: the sizes of our updates in accepted rounds."""
        self._ballots: dict[int, deque[_Ballot]] = defaultdict(deque)
        self.trust = Trust(context.me)
        self.rejected = 0

    def open(
        self, averager: Averager, start: Callable[..., None], changed: Callable[[], None]
    ) -> None:
        self._averager = averager
        self._start = start
        self._changed = changed

    def wire(self) -> dict[str, Endpoint]:
        return VOTES.serve(self.answer)

    def found(self, peers: tuple[PeerID, ...]) -> None:
        self.trust.found(peers)

    @property
    def is_distrusted(self) -> bool:
        return self.trust.is_distrusted

    def detail(self) -> DefenceStatus:
        return {"rounds_rejected": self.rejected, "suspects": self.suspects()}

    async def guard(self, own: Submission, average: Callable[[], Awaitable[Averaged]]) -> Averaged:
        if self._replica.traits.gathers:  # no dense mean to test; normalization bounds slopes
            return await average()
        wanted = own.round
        update = own.update
        began_s = trio.current_time()
        ballot = self._open_ballot(wanted)
        codec = self._resources.codec
        try:
            scale = await codec.run_own(
                self._scale, wanted.fragment, update if own.samples else None
            )
            exam = Examination(
                self._me,
                wanted.fragment,
                update,
                scale,
                claim_of=own.claim_of,
                trust=self.trust,
                track=self._tracks.get(wanted.fragment),
            )
            with self._averager.bounding(f"{OUTER}/{wanted.fragment}", exam.inputs):
                averaged = await average()
            ballot.is_testing = not self._prepares_tests  # if it is slow, training continues
            self.trust.began_with(averaged.group, self._replica.version)
            await codec.run_own(exam.measure, averaged)
            # Attackers could make one honest member after another object, so this is limited.
            if exam.is_suspect and self._rejected_in_row < FAULTS_MAX:
                exam.objection = "the mean includes faulty work"
            if self._scorer and not exam.objection:
                if self._prepares_tests:
                    await codec.run_own(self._scorer.prepare, averaged.vector)
                ballot.is_testing = True
                extra_s = await self._test_loss(exam, averaged, self._scorer, own.samples)
                averaged = replace(averaged, waited_s=averaged.waited_s + extra_s)
            round_s = trio.current_time() - began_s
            accepted = await self._decide(ballot, exam, averaged, round_s)
        finally:
            ballot.cast.set()
            ballot.closed.set()
            self._update_suspended()
        self._rejected_in_row = 0 if accepted else self._rejected_in_row + 1
        if not accepted:
            self.rejected += 1
            self._averager.suspect_mean(f"{OUTER}/{wanted.fragment}")
            reason = exam.objection or "other members reject the mean"
            raise MeanRejectedError(reason, ours=self._me in exam.faults)
        if scale.own and self._me not in exam.faults:
            self._sizes[wanted.fragment].append(scale.own)
        return averaged

    async def _test_loss(
        self, exam: Examination, averaged: Averaged, scorer: Scorer, samples: float
    ) -> float:
        """Return the time beyond the usual probe, which must not look like that of a slow link."""
        compute = self._resources.compute
        rows = probe_rows(samples, self._batch)
        if await compute.run_own(exam.passes_probe, averaged, scorer, rows):
            return 0.0
        began_s = trio.current_time()
        await compute.run_own(exam.test, averaged, scorer)
        return trio.current_time() - began_s

    async def spot_check(self, check: SpotCheck, mean: Vector) -> tuple[bool, ...]:
        learner = self._replica.learner
        if not (self._scorer and isinstance(learner, Learner)):
            return ()
        # On a GPU, copying the parameters costs more than ending the test early saves.
        at_once = 1 if learner.flat.is_cpu else len(check.pairs)
        outcomes = self._scorer.wins(mean, check.pairs, learner.task.batch_at, at_once=at_once)
        return await self._resources.compute.run_own(check.until_decided, outcomes)

    async def let_finish(self, fragment: int, votes_s: float) -> None:
        """Called between steps, because a further step on stale parameters is less useful."""
        ballots = self._ballots[fragment]
        if ballots and (ballot := ballots[-1]).is_testing and not ballot.closed.is_set():
            await ballot.cast.wait()
            with trio.move_on_after(votes_s):
                await ballot.closed.wait()

    async def admits(
        self, wanted: FetchState, state: Mapping[str, Tensor], history: History | None = None
    ) -> bool:
        """A state that only its donor has is tested."""
        if wanted.witnesses:
            return True
        fragment = wanted.fragment
        scorer = self._scorer
        is_bad = await self._resources.codec.run_own(self._is_oversized, fragment, state)
        if not is_bad and scorer and self._same_data:
            is_bad = await self._is_worse(scorer, fragment, state["parameters"], history)
        elif not is_bad:  # a model of other data cannot be judged by our loss
            is_bad = self.trust.is_on_probation(wanted.peer)
        if is_bad:
            self.trust.suspend(wanted.peer, "its model was refused")
            self._update_suspended()
        return not is_bad

    async def _is_worse(
        self, scorer: Scorer, fragment: int, parameters: Tensor, history: History | None
    ) -> bool:
        compute = self._resources.compute
        is_worse: bool = await compute.run_own(scorer.is_worse, fragment, parameters, STATE_MARGIN)
        if not (is_worse and self._lead and history and history.plan):
            return is_worse
        batches = await self._lead.batches(history.plan, history.version - self._replica.version)
        if not batches:  # the shards that we have may be on another subject
            return await compute.run_own(scorer.is_worse, fragment, parameters, OTHER_DATA)
        losses = await compute.run_own(scorer.losses_on, {fragment: parameters}, batches)
        return STATE_MARGIN.is_exceeded(*losses)

    async def prefers(
        self,
        contest: Contest,
        states: Sequence[Mapping[str, Tensor]],
        version: int,
        plan: Plan | None = None,
    ) -> bool:
        assert self._scorer is not None
        for fragment, state in enumerate(states):
            if await self._resources.codec.run_own(self._is_oversized, fragment, state):
                return False
        if contest == "behind" and not self._same_data:
            return True  # our loss favours our own model, and the run needs our data
        parameters = {fragment: state["parameters"] for fragment, state in enumerate(states)}
        shows_lead = functools.partial(self._shows_lead, self._scorer, contest, parameters, version)
        if contest == "behind":
            return not await shows_lead(self._replica.histories[0].plan)
        return version > self._replica.version and await shows_lead(plan)

    async def _shows_lead(
        self,
        scorer: Scorer,
        contest: Contest,
        parameters: Mapping[int, Tensor],
        version: int,
        plan: Plan | None,
    ) -> bool:
        """Tell whether the further of our model and another has the loss that its lead demands.

        Args:
          plan: that of the further one.
        """
        compute = self._resources.compute
        own_version = self._replica.version

        def is_shown(ours: float, theirs: float) -> bool:
            if contest == "behind":
                return shows_more_work((own_version, ours), (version, theirs))
            return shows_more_work((version, theirs), (own_version, ours))

        if is_shown(*await compute.run_own(scorer.losses, parameters)):
            return True
        if self._lead is None or plan is None:
            return False
        if not (batches := await self._lead.batches(plan, abs(version - own_version))):
            raise FetchError("the shards to test it on are unavailable")
        return is_shown(*await compute.run_own(scorer.losses_on, parameters, batches))

    def advanced(self) -> None:
        self.trust.advanced()
        self._update_suspended()

    @VOTES.handler
    async def answer(self, incoming: Incoming, wanted: VoteWanted) -> Vote:
        """Answer a call of the service `votes`. A peer that was not in the round abstains."""
        for ballot in reversed(self._ballots.get(wanted.fragment, deque())):
            if ballot.round == wanted:
                incoming.timeout.deadline = math.inf  # our own round's deadlines bound the wait
                await ballot.cast.wait()
                return ballot.vote
        return Vote()

    def suspects(self) -> list[SuspectRow]:
        """Return a status row for each member whose work is not fully used."""
        trust = self.trust
        return [
            {
                "peer_id": str(peer),
                "reason": trust.records[peer].reason,
                "suspended_rounds": max(0, trust.records[peer].suspended_until - trust.rounds),
            }
            for peer in sorted(trust.suspended | trust.distrusted)
        ]

    # --- voting ---

    def _open_ballot(self, wanted: BeginRound) -> _Ballot:
        ballots = self._ballots[wanted.fragment]
        if len(ballots) >= _BALLOTS_KEPT:
            ballots.popleft().asking.cancel()
        ballots.append(_Ballot(VoteWanted(wanted.fragment, wanted.version, wanted.lineage_hash)))
        return ballots[-1]

    async def _decide(
        self, ballot: _Ballot, exam: Examination, averaged: Averaged, round_s: float
    ) -> bool:
        trust = self.trust
        accepts = not exam.objection
        others = [peer for peer in averaged.group if peer != self._me]
        is_ours = self._me in exam.faults  # then our update is no measure of the others'
        # If the cause may have left, the blame waits for the repeated round, which is not resumed.
        can_blame = not (is_ours or averaged.departed)
        trust.tested(others, exam.faults if can_blame or (accepts and not is_ours) else {})
        if len(others) == 1:  # neither of two can outvote the other
            if can_blame and not (accepts or others[0] in trust.suspended):
                trust.suspend(others[0], exam.objection)
            return accepts
        ballot.vote = trust.vote(accepts=accepts, group=others)
        ballot.cast.set()
        tally = trust.tally(accepts=accepts, group=others)
        self._start(self._ask_all, ballot, tally, others, round_s)
        await ballot.decided.wait()
        if averaged.departed and tally.accepted and not (accepts or is_ours):
            trust.tested((), exam.faults)  # we are outvoted, so the round is not repeated
        if not tally.accepted and self._scorer and can_blame:
            found = await self._resources.compute.run_own(
                exam.attribute, averaged, self._scorer, search_rows(self._batch), self._rng
            )
            trust.tested((), found)
        return bool(tally.accepted)

    async def _ask_all(
        self, ballot: _Ballot, tally: Tally, voters: list[PeerID], round_s: float
    ) -> None:
        """Ask just enough members, and the rest only if one is slow or anybody sees a fault."""
        self._rng.shuffle(voters)
        needed = max(1, tally.agreeing_needed) if ballot.vote == _NO_FAULT else len(voters)
        with ballot.asking:
            async with trio.open_nursery() as nursery:
                for voter in voters[:needed]:
                    nursery.start_soon(self._ask, ballot, tally, voter, round_s)
                with trio.move_on_after(round_s):
                    await ballot.news.wait()
                if ballot.is_disputed or tally.accepted is None:
                    for voter in voters[needed:]:
                        nursery.start_soon(self._ask, ballot, tally, voter, round_s)

    async def _ask(self, ballot: _Ballot, tally: Tally, voter: PeerID, round_s: float) -> None:
        caller = self._resources.caller
        vote = Vote()
        with suppress(*CALL_FAILURES):
            timeout_s = _VOTE_S + _PATIENCE * round_s
            vote = await VOTES.ask(caller, voter, ballot.round, timeout_s=timeout_s)
        tally.count(voter, vote)
        self.trust.heard(voter, vote)
        self._update_suspended()
        if tally.accepted is not None:
            ballot.decided.set()
        ballot.is_disputed |= vote != _NO_FAULT
        if ballot.is_disputed or ballot.decided.is_set():
            ballot.news.set()

    def _update_suspended(self) -> None:
        before = self.suspended
        self.suspended = self.trust.suspended
        for peer in sorted(self.suspended - before):
            log.warning(
                "member suspended: peer=%s reason=%s", peer, self.trust.records[peer].reason
            )
        if self.suspended != before:
            self._changed()

    # --- on the codec thread ---

    def _scale(self, fragment: int, update: Tensor | None = None) -> Scale:
        return Scale(
            own=0.0 if update is None else size_of(update),
            recent=max(self._sizes[fragment], default=0.0),
            parameters=size_of(self._replica.outer.parameters),
        )

    def _is_oversized(self, fragment: int, state: Mapping[str, Tensor]) -> bool:
        scale = self._scale(fragment)
        limit = STATE_RATIO_MAX * scale.limit(scale.recent)
        return any(size_of(state[name]) > limit for name in self._replica.outer.vectors())
