"""The trainer: takes leases, routes each microbatch through the stages, and tracks which replicas counted it.

Rules:
  - A second replica is asked to count a microbatch only if the first has stated that it did not and will not (an error,
    or "void"), or if a record has removed or fenced the first.
  - If a count turns out to be void, the other replicas are queried before it is repeated.
  - A failed call is retried at another replica until the step commits. The leader removes unresponsive members.
  - The shell holds the tensors, keyed by (microbatch, stage). This core only tracks which exist.

Invariant: a retry never makes two replicas of a stage hold the same microbatch in their gradients.
A call that times out may have been counted, or may still arrive, so it stays `Unsettled` and blocks
other replicas. It is settled by the replica's answer, where "void" also bars the late request
(`tally`), or by a record that discards the replica's whole gradient. Calls that count nothing can
be repeated anywhere. A trainer knows only its own calls, so the leader also checks the members'
tallies for overlaps (`coverage`).
"""

from __future__ import annotations

import math
import random
from typing import Final, assert_never

from murmura.protocols.core import Send
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.messages import Evaluated, Lease, ReduceStuck, WorkWanted
from murmura.protocols.pipeline.routing.route import Backoff, CountedAt, Hop, Route, Unsettled
from murmura.protocols.pipeline.routing.trainer_calls import Call, Claim
from murmura.protocols.pipeline.routing.trainer_events import (
    AskClaim,
    AskSettle,
    AskStage,
    CallAnswered,
    CallFailed,
    CancelCall,
    ClaimAnswered,
    LeaseReceived,
    NodeLeaves,
    RecordLearned,
    ReleaseTensors,
    SettleAnswered,
    TrainerEffect,
    TrainerEvent,
    TrainerTick,
)
from murmura.protocols.pipeline.routing.window import Window
from murmura.protocols.pipeline.routing.wiring import Wiring, neighbours
from murmura.protocols.pipeline.steps.leases import first_generation
from murmura.protocols.pipeline.steps.stalls import STALL_ROUND, Waits
from murmura.protocols.pipeline.steps.tally import Settled
from murmura.protocols.pipeline.view import (
    Ballot,
    Record,
    View,
    ids_of,
    mask_of,
    pack_ids,
    unpack_ids,
)
from murmura.protocols.wire.links import IsRelayed, nobody_is_relayed

BACKWARD_SIZE: Final = 2.5
"""A backward call costs this many forward ones (the authors' backward_task_size_multiplier)."""
_PAUSE_S: Final = 0.05
"""The delay before a request is repeated to the same peer."""
_AHEAD_MAX: Final = 64
"""How many records a lease may be ahead of this trainer."""


class Trainer:
    """One node's trainer.

    Args:
      in_flight: The initial number of concurrent microbatches.
      floor_s, ceiling_s: The bounds of a request's timeout.
    """

    def __init__(
        self,
        settings: LedgerSettings,
        rng: random.Random,
        *,
        in_flight: int,
        floor_s: float,
        ceiling_s: float,
    ) -> None:
        self.settings = settings
        self._window = Window(in_flight)
        self.step = 0
        self.lead: PeerID | None = None
        self.routes: dict[int, Route] = {}
        self.halted = False
        """Training has diverged, so no further work is requested."""
        self.paused = False
        self.is_relayed: IsRelayed = nobody_is_relayed
        self._view = View(())
        self._record: Record | None = None
        self._seen = 0
        self._claims: list[Claim] = []
        self._calls: dict[int, Call] = {}
        self._next_call = 0
        self._wirings = [
            Wiring(rng, most=neighbours(settings.stages), floor_s=floor_s, ceiling_s=ceiling_s)
            for _ in range(settings.stages)
        ]
        self._wired_at = [-1] * settings.stages
        self._floor_s = floor_s
        self._waits = Waits(ceiling_s)
        self._unreported: set[PeerID] = set()
        """Members that reported counts which the leader lacked when it last reassigned work."""
        self._want_at_s = -math.inf

    def handle(self, event: TrainerEvent) -> list[TrainerEffect]:
        """Handle one event, and return its effects in order."""
        match event:
            case CallAnswered():
                return self._answered(event)
            case RecordLearned():
                return self._learn(event.now_s, event.record, event.lead)
            case LeaseReceived():
                return self._take_lease(event.now_s, event.peer, event.lease)
            case CallFailed():
                return self._failed(event)
            case SettleAnswered():
                return self._settled(event)
            case ClaimAnswered():
                return self._claimed(event)
            case TrainerTick():
                return self._tick(event.now_s)
            case NodeLeaves():
                return self._leave(event.now_s)
            case _:
                assert_never(event)

    @property
    def wake_at_s(self) -> float:
        """When the next TrainerTick is due, to retry a call or request work. It may be inf."""
        soonest_s = math.inf
        if self.lead is not None and self._record is not None and not self._is_silent():
            soonest_s = self._want_at_s
        for route in self.routes.values():
            if route.asking is None and not route.finished:
                soonest_s = min(soonest_s, route.retry.at_s)
        for claim in self._claims:
            if claim.has_to_ask:
                soonest_s = min(soonest_s, claim.retry.at_s)
        return soonest_s

    def learn_links(self, is_relayed: IsRelayed) -> None:
        """Assume that relayed peers are slower, until they are measured."""
        self.is_relayed = is_relayed
        for wiring in self._wirings:
            wiring.is_relayed = is_relayed

    def rewire(self, leader: PeerID) -> None:
        """Ask another member for work from now on: the leader changed without a record, or is silent."""
        if leader != self.lead:
            self.lead = leader
            self._want_at_s = -math.inf

    def _tick(self, now_s: float) -> list[TrainerEffect]:
        """Retry the calls that are due, and renew the leases at most once per heartbeat."""
        effects = self._advance_all(now_s)
        if now_s >= self._want_at_s and not self._is_silent():
            pace = self.settings.calm_pace if self._nothing_to_do() else 1
            self._want_at_s = now_s + pace * self.settings.heartbeat_s
            effects += self._want_work(now_s, repeat=True) + self._complain(now_s)
        return effects

    def _complain(self, now_s: float) -> list[TrainerEffect]:
        """Report to the leader the member that has kept this trainer waiting for longer than a deadline."""
        awaited = {call.peer for call in self._calls.values()}
        awaited.update(*(claim.waiting for claim in self._claims))
        for route in self.routes.values():
            awaited.update(fate.peer for fate in route.unsettled.values())
            awaited.update(min(peers) for peers in route.doubtful.values() if peers)
        peer = self._waits.overdue(now_s, awaited or self._unreported)
        if peer is None or self.lead is None or self._record is None:
            return []
        ballot = Ballot(STALL_ROUND, self.lead)
        return [Send(self.lead, ReduceStuck(self._record.index + 1, ballot, peer))]

    def _is_silent(self) -> bool:
        """Whether this trainer neither holds nor wants work, and so has nothing to tell the leader."""
        return self.paused and not self.routes and not self._claims

    def _nothing_to_do(self) -> bool:
        """Whether no work can be assigned before the next record, so that polling is pointless."""
        record = self._record
        if record is None or self.routes or self._claims:
            return False
        return record.step >= self.settings.steps or not self._view.staffed(self.settings.stages)

    def _leave(self, now_s: float) -> list[TrainerEffect]:
        """Return all leases now. A finished microbatch may be needed again, and would otherwise wait until it is overdue."""
        self.paused = True
        return self._start_step(self.step) + self._want_work(now_s, repeat=True)

    # --- records ---

    def _learn(self, now_s: float, record: Record, leader: PeerID) -> list[TrainerEffect]:
        if self._record is not None and record.index < self._record.index:
            return []  # after an eviction, this node may first hear of an older record
        new_step = record.step + 1 != self.step
        hopes = new_step or leader != self.lead or self._nothing_to_do()
        self._record = record
        self.lead = leader
        self._view = record.view
        effects: list[TrainerEffect] = []
        effects += self._start_step(record.step + 1) if new_step else self._revalidate()
        effects += self._advance_all(now_s)
        return effects + (self._want_work(now_s) if hopes else [])

    def _start_step(self, step: int) -> list[TrainerEffect]:
        effects: list[TrainerEffect] = [CancelCall(number) for number in self._calls]
        for number in list(self._calls):
            self._forget_call(number)
        self._claims.clear()
        self.routes.clear()
        self._unreported.clear()
        self._waits.clear()
        self.step = step
        return [*effects, ReleaseTensors(None)]

    def _revalidate(self) -> list[TrainerEffect]:
        """Forget what removed or fenced members counted, and stop waiting for members that are gone."""
        for route in self.routes.values():
            for stage, place in list(route.counted.items()):
                member = self._view.find(place.peer)
                if member is None or member.stage != stage:
                    del route.counted[stage]  # lost with its member
                elif place.index < member.since:
                    self._doubt(route, stage)
                    if self._is_repeated(stage):  # the retained tensors may be the cause
                        route.inputs = {0}
                        route.gradients = set()
            for stage, peers in route.doubtful.items():
                peers.intersection_update(m.peer for m in self._view.replicas(stage))
            for stage, fate in list(route.unsettled.items()):
                member = self._view.find(fate.peer)
                gone = member is None or member.incarnation != fate.incarnation
                if gone or (member is not None and member.stage != stage):
                    del route.unsettled[stage]
        for claim in self._claims:
            claim.waiting = {peer for peer in claim.waiting if peer in self._view}
            claim.counted = {
                key: place
                for key, place in claim.counted.items()
                if (member := self._view.find(place.peer)) is not None
                and member.stage == key[1]
                and place.index >= member.since
            }
        for retry in (*(j.retry for j in self.routes.values()), *(c.retry for c in self._claims)):
            retry.reset()
        effects: list[TrainerEffect] = []
        for number, call in list(self._calls.items()):
            member = self._view.find(call.peer)
            if member is None or member.incarnation != call.incarnation:
                effects.append(CancelCall(number))
                self._forget_call(number)
        return effects

    def _is_repeated(self, stage: int) -> bool:
        """Return whether the newest record has fenced all replicas of a stage, as it does when they disagree."""
        assert self._record is not None
        fenced = self._view.joiners(stage, self._record.index)
        return 1 < len(fenced) == len(self._view.replicas(stage))

    def _doubt(self, route: Route, stage: int) -> None:
        """Handle a count that is void although its member remains.

        The first time, the microbatch is recomputed. After that, another trainer may hold it too, so the other replicas
        are queried first.
        """
        route.counted.pop(stage, None)
        if stage in route.voided:
            route.doubtful[stage] = {member.peer for member in self._view.replicas(stage)}
        route.voided.add(stage)

    def _forget_call(self, number: int) -> Call | None:
        call = self._calls.pop(number, None)
        if call is not None and call.route is not None and call.route.asking == number:
            call.route.asking = None
        if call is not None and call.hop is not None:
            self._wirings[call.stage].ended(call.peer)
        if call is not None and call.claim is not None:
            call.claim.asking.discard(call.peer)
        return call

    # --- leases ---

    def _take_lease(self, now_s: float, peer: PeerID, lease: Lease) -> list[TrainerEffect]:
        """Accept a lease from the leader. A forged one could carry a generation that no real lease ever outranks."""
        if lease.step != self.step or peer != self.lead or not self._can_be_assigned(lease):
            return []
        if lease.ids:
            self._seen = max(self._seen, lease.generation)
        lost = self._drop(unpack_ids(lease.lost) & self._not_newer(lease.generation + 1))
        ids = unpack_ids(lease.ids) & self._not_newer(lease.generation)
        effects, before = self._suspend(ids)
        training = ids & ((1 << self.settings.microbatches) - 1)
        grant = lease.grant(peer)
        if lease.fresh or not training:
            self._start(now_s, ids, grant, {}, before)
        else:
            self._start(now_s, ids & ~training, grant, {}, before)
            self._claims.append(self._claim(lease, grant, training, before))
        return lost + effects + self._advance_all(now_s)

    def _claim(self, lease: Lease, grant: Grant, ids: int, before: dict[int, Route]) -> Claim:
        """Send claims to the members of the stages at which the leader knows of no count."""
        self._unreported.clear()
        counted: dict[tuple[int, int], CountedAt] = {}
        for tally in lease.counted:
            member = self._view.find(tally.peer)
            if member is not None and lease.index >= member.since:
                for index in ids_of(unpack_ids(tally.counted) & ids):
                    counted[index, member.stage] = CountedAt(tally.peer, lease.index)
        waiting = {
            member.peer
            for stage in range(self.settings.stages)
            if any((index, stage) not in counted for index in ids_of(ids))
            for member in self._view.replicas(stage)
        }
        return Claim(ids, grant, waiting, counted, before)

    def _can_be_assigned(self, lease: Lease) -> bool:
        """Check that a lease's generation matches a recent record. A non-member may mistake a Byzantine peer for the leader."""
        assert self._record is not None
        first = first_generation(lease.index, 0)
        end = first_generation(lease.index + 1, 0)
        return lease.index <= self._record.index + _AHEAD_MAX and first <= lease.generation < end

    def _drop(self, ids: int) -> list[TrainerEffect]:
        """Drop microbatches that were reassigned to another trainer."""
        effects, before = self._suspend(ids)
        return [*effects, *(ReleaseTensors(index) for index in before)]

    def _not_newer(self, generation: int) -> int:
        """Return the microbatches that a lease of this generation may start. A repeated or late lease must not undo a newer one."""
        ids = (1 << (self.settings.microbatches + self.settings.evaluation_microbatches)) - 1
        for route in self.routes.values():
            if route.generation >= generation:
                ids &= ~(1 << route.microbatch)
        for claim in self._claims:
            if claim.generation >= generation:
                ids &= ~claim.ids
        return ids

    def _suspend(self, ids: int) -> tuple[list[TrainerEffect], dict[int, Route]]:
        """Cancel work on these microbatches under an older lease. Return their routes, whose tensors can be reused."""
        before: dict[int, Route] = {}
        for claim in self._claims:
            before |= {i: claim.before[i] for i in ids_of(claim.ids & ids) if i in claim.before}
            claim.ids &= ~ids
        before |= {i: self.routes.pop(i) for i in ids_of(ids) if i in self.routes}
        calls = [route.asking for route in before.values() if route.asking is not None]
        for number in calls:
            self._forget_call(number)
        return [CancelCall(number) for number in calls], before

    def _start(
        self,
        began_s: float,
        ids: int,
        grant: Grant,
        counted: dict[tuple[int, int], CountedAt],
        before: dict[int, Route],
    ) -> None:
        for index in ids_of(ids):
            held_out = index >= self.settings.microbatches
            route = Route(index, self.settings.stages, grant, held_out, began_s)
            older = before.get(index)
            if older is not None:
                route.began_s = math.inf
                route.inputs = older.inputs
                route.gradients = older.gradients
            route.counted = {
                stage: place for (other, stage), place in counted.items() if other == index
            }
            self.routes[index] = route

    def _want_work(self, now_s: float, *, repeat: bool = False) -> list[TrainerEffect]:
        """Report this trainer's leases and free capacity to the leader."""
        if self.lead is None or self._record is None:
            return []
        active = sum(1 for route in self.routes.values() if not route.finished)
        claimed = sum(claim.ids.bit_count() for claim in self._claims)
        takes_work = not (self.paused or self.halted)
        slots = max(0, self._in_flight_max() - active - claimed) if takes_work else 0
        if slots == 0 and not repeat:
            return []
        holding = mask_of(self.routes)
        for claim in self._claims:
            holding |= claim.ids
        effects: list[TrainerEffect] = []
        if repeat:
            effects += [self._evaluated(j) for j in self.routes.values() if j.evaluated is not None]
        return [
            *effects,
            Send(self.lead, WorkWanted(self.step, slots, pack_ids(holding), self._seen)),
        ]

    def _in_flight_max(self) -> int:
        """Without replicas there is no better stage to wait for, so a short step starts all at once."""
        if len(self._view.hosts) > self.settings.stages:
            return self._window.size
        return self._window.size_for(-(-self.settings.microbatches // self.settings.stages))

    def _evaluated(self, route: Route) -> Send:
        assert self.lead is not None
        assert route.evaluated is not None
        index = route.microbatch - self.settings.microbatches
        return Send(self.lead, Evaluated(self.step, index, route.evaluated))

    # --- calls ---

    def _advance_all(self, now_s: float) -> list[TrainerEffect]:
        effects: list[TrainerEffect] = []
        for claim in list(self._claims):
            effects += self._advance_claim(now_s, claim)
        for route in self.routes.values():
            effects += self._advance(now_s, route)
        return effects

    def _wiring(self, stage: int) -> Wiring:
        """Return a stage's replicas as of the newest record. They are updated lazily, since most go unused between records."""
        assert self._record is not None
        wiring = self._wirings[stage]
        if self._wired_at[stage] != self._record.index:
            self._wired_at[stage] = self._record.index
            wiring.update(self._view, stage)
        return wiring

    def _number(self, call: Call) -> int:
        self._next_call += 1
        member = self._view.find(call.peer)
        call.incarnation = member.incarnation if member is not None else None
        self._calls[self._next_call] = call
        return self._next_call

    def _advance_claim(self, now_s: float, claim: Claim) -> list[TrainerEffect]:
        if not (claim.waiting and claim.ids):
            self._claims.remove(claim)
            self._start(math.inf, claim.ids, claim.grant, claim.counted, claim.before)
            return []
        if now_s < claim.retry.at_s or not claim.has_to_ask:
            return []
        effects: list[TrainerEffect] = []
        for peer in sorted(claim.waiting - claim.asking):
            claim.asking.add(peer)
            number = self._number(Call(peer, None, claim=claim))
            effects.append(AskClaim(number, peer, self.step, claim.ids, claim.grant))
        return effects

    def _advance(self, now_s: float, route: Route) -> list[TrainerEffect]:
        """Make the next call of a route, if it has none in flight."""
        if route.asking is not None or now_s < route.retry.at_s:
            return []
        for stage, fate in route.unsettled.items():
            number = self._number(Call(fate.peer, route, stage=stage, attempt=fate.attempt))
            route.asking = number
            what = (route.microbatch, fate.attempt, route.grant)
            return [AskSettle(number, fate.peer, self.step, *what)]
        for stage, peers in list(route.doubtful.items()):
            if peers:
                number = self._number(Call(min(peers), route, stage=stage))
                route.asking = number
                ids = 1 << route.microbatch
                return [AskClaim(number, min(peers), self.step, ids, route.grant)]
            del route.doubtful[stage]
        hop = route.next_hop()
        if hop is None:
            return []
        wiring = self._wiring(hop.stage)
        size = BACKWARD_SIZE if hop.kind in ("backward", "loss") else 1.0
        returns = hop.kind == "forward" and not route.held_out
        charged = route.forwarded.get(hop.stage) if hop.kind == "backward" else None
        peer = wiring.choose(now_s, size, later=BACKWARD_SIZE if returns else 0.0, charged=charged)
        if peer is None:
            route.retry.at_s = max(now_s + self._floor_s / 16, wiring.next_able_s() or now_s)
            return []
        attempt = route.next_attempt()
        number = self._number(Call(peer, route, hop.stage, hop, attempt, now_s, size))
        route.asking = number
        deadline_s = wiring.deadline_s(peer)
        # A request to count cannot move to another replica until this one has finished it.
        patient = hop.count or wiring.is_last_resort(deadline_s)
        ask = AskStage(
            number,
            peer,
            hop.kind,
            self.step,
            route.microbatch,
            hop.stage,
            hop.count,
            attempt,
            route.grant,
            deadline_s,
            patient,
            self._next_peer(route, hop),
        )
        return [ask]

    def _next_peer(self, route: Route, hop: Hop) -> PeerID | None:
        """Return the adjacent stage's only replica or, for a gradient, the replica that ran the forward pass."""
        stage = hop.stage + 1 if hop.kind == "forward" else hop.stage - 1
        if route.held_out or stage < 0 or stage in route.counted:
            return None
        replicas = self._view.replicas(stage)
        if len(replicas) == 1:
            return replicas[0].peer
        return None if hop.kind == "forward" else route.forwarded.get(stage)

    # --- replies ---

    def _answered(self, event: CallAnswered) -> list[TrainerEffect]:
        call = self._forget_call(event.call)
        if call is None or call.route is None or call.hop is None:
            return []
        route = call.route
        hop = call.hop
        self._wirings[hop.stage].succeeded(event.now_s, call.peer, call.size, call.started_s)
        effects: list[TrainerEffect] = []
        if hop.kind == "forward":
            route.inputs.add(hop.stage + 1)
            route.forwarded[hop.stage] = call.peer
        elif hop.kind == "evaluate":
            route.evaluated = event.loss if event.loss is not None else 0.0
            effects.append(self._evaluated(route))
        else:
            if hop.stage > 0:
                route.gradients.add(hop.stage - 1)
            member = self._view.find(call.peer)
            if event.counted and member is not None and event.index >= member.since:
                route.counted[hop.stage] = CountedAt(call.peer, event.index)
            elif hop.count:
                self._doubt(route, hop.stage)
        effects += self._advance(event.now_s, route)
        if route.finished:
            if not route.held_out:
                self._window.took(event.now_s - route.began_s)
            effects += self._want_work(event.now_s)
        return effects

    def _failed(self, event: CallFailed) -> list[TrainerEffect]:
        lost = self._calls.get(event.call)
        if lost is not None and lost.hop is not None and event.code is None:
            self._wirings[lost.stage].timed_out(lost.peer)
        call = self._forget_call(event.call)
        if call is None:
            return []
        if event.code == "overtaken":
            return self._give_back(call)
        if call.hop is None:
            # A settle or claim that got no answer: ask again until a record removes the member.
            self._wait(event.now_s, call.retry)
            return []
        assert call.route is not None
        return self._hop_failed(event, call, call.route, call.hop)

    def _give_back(self, call: Call) -> list[TrainerEffect]:
        """Drop a lease that a member refuses, because it is superseded or its leader is unknown there.

        The next tick requests work, and the leader reassigns the dropped microbatches.
        """
        if call.claim is None:
            assert call.route is not None
            self.routes.pop(call.route.microbatch, None)
            return [ReleaseTensors(call.route.microbatch)]
        effects = self._drop(call.claim.ids)
        if call.claim in self._claims:
            self._claims.remove(call.claim)
        return effects

    def _hop_failed(
        self, event: CallFailed, call: Call, route: Route, hop: Hop
    ) -> list[TrainerEffect]:
        if event.code == "input-gone" and 0 < hop.stage in route.inputs:
            route.inputs.remove(hop.stage)
            return self._advance(event.now_s, route)
        if event.code == "gradient-gone" and hop.stage in route.gradients:
            route.gradients.remove(hop.stage)
            return self._advance(event.now_s, route)
        pause_s = event.retry_after_s if event.retry_after_s is not None else _PAUSE_S
        member = self._view.find(call.peer)
        unknown = event.code in (None, "step-ahead")  # a late copy might still count
        if unknown and hop.count and member is not None and call.attempt is not None:
            route.unsettled[hop.stage] = Unsettled(call.peer, member.incarnation, call.attempt)
        if event.code in ("step-passed", "step-ahead"):
            # One side lacks a record that is still in flight.
            self._wait(event.now_s, route.retry)
            return []
        if event.code in (None, "failed", "draining", "not-here", "bad-request"):
            pause_s = max(pause_s, self._floor_s / 4)
        if (
            event.code == "diverged"
        ):  # every replica would diverge, so an immediate retry is useless
            self._wait(event.now_s, route.retry)
            pause_s = max(pause_s, self._floor_s)
        self._wirings[hop.stage].bar(event.now_s, call.peer, pause_s)
        return self._advance(event.now_s, route)

    def _settled(self, event: SettleAnswered) -> list[TrainerEffect]:
        call = self._forget_call(event.call)
        if call is None or call.route is None:
            return []
        route = call.route
        if event.settled is Settled.PENDING:
            self._wait(event.now_s, route.retry)
            return []
        route.unsettled.pop(call.stage, None)
        route.retry.reset()
        member = self._view.find(call.peer)
        counted = event.settled is Settled.COUNTED
        if counted and member is not None and event.index >= member.since:
            route.counted[call.stage] = CountedAt(call.peer, event.index)
        elif counted:
            self._doubt(route, call.stage)
        return self._advance(event.now_s, route)

    def _wait(self, now_s: float, retry: Backoff) -> None:
        retry.wait(now_s, first_s=_PAUSE_S, longest_s=self._floor_s / 4)

    def _claimed(self, event: ClaimAnswered) -> list[TrainerEffect]:
        call = self._forget_call(event.call)
        if call is not None and call.route is not None:
            return self._doubt_answered(event, call, call.route)
        if call is None or call.claim is None:
            return []
        claim = call.claim
        member = self._view.find(call.peer)
        if event.pending:
            self._wait(event.now_s, claim.retry)
            return []
        claim.waiting.discard(call.peer)
        claim.retry.reset()
        if member is not None and event.index >= member.since:
            for index in ids_of(event.counted & claim.ids):
                if (index, member.stage) not in claim.counted:
                    self._unreported.add(call.peer)
                claim.counted[index, member.stage] = CountedAt(call.peer, event.index)
        return self._advance_all(event.now_s)

    def _doubt_answered(
        self, event: ClaimAnswered, call: Call, route: Route
    ) -> list[TrainerEffect]:
        """Handle a replica's answer on whether it has counted the microbatch after all."""
        if event.pending:
            self._wait(event.now_s, route.retry)
            return []
        route.retry.reset()
        member = self._view.find(call.peer)
        if event.counted and member is not None and event.index >= member.since:
            route.counted[call.stage] = CountedAt(call.peer, event.index)
            route.doubtful.pop(call.stage, None)
        else:
            route.doubtful[call.stage].discard(call.peer)
        effects = self._advance(event.now_s, route)
        return effects + (self._want_work(event.now_s) if route.finished else [])
