"""Expert placement, one core per node: hosting, keepers, adoption of orphans and conflict resolution.

| this node's view of an expert | action |
|---|---|
| we hosted it last, restarted, and have its state | reclaim our newest copy, in a newer generation |
| it never had a host, and enough nodes are known | the assigned node creates it, in a first generation |
| its host is gone, and a snapshot exists | the assigned node adopts that state, in a newer generation |
| its host is gone, and no node has a snapshot | wait (`safeguard`); once given up, create it in a first generation |
| its host withholds it | the node that detected this adopts it |
| its host is excluded (`checks`) | the assigned node adopts it, from a backup that predates the fault |
| we host it, and another claim ranks higher | drop it, and take it back if our state is further (`returning`) |
| we host it, and are leaving or over our share | freeze it; a successor fetches it, in a newer generation |

Rules:
- Each node computes the `assignment` from its own view. If views differ, two nodes may briefly host an
  expert, but never in the same generation. The lower one sees this in the DHT and drops the expert. A
  caller that reports a newer generation triggers an immediate lookup, but never displaces a host itself.
- An unresponsive host is probed, and its experts become orphans only if the probe fails too.
- A snapshot is trusted if its signer was seen as the host (`evidence`).
- A handover is accepted only from the host that the DHT lists.
- A restarted node reclaims its last experts, and leaves the rest to their hosts for a minute (`returning`).

Invariant: the hosts of an expert are totally ordered, and a successor ranks above the host whose
state it took. A generation counts host changes in its high bits, and each adoption increments that
count. Its low bits are random, so two nodes that adopt at once differ, except with negligible
probability (`generation`). Nodes that see the same claims therefore choose the same host without a
vote. A single host at all times would need a quorum. Without one, the price of a conflict is the
training of the copy that is dropped.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, assert_never

from murmura.protocols.core import DrainWanted, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.assignment import across_layers, assign, due_from, fraction, preference
from murmura.protocols.moe.events import (
    Adopt,
    Announce,
    AnswerHandOver,
    Create,
    Doubt,
    Drop,
    Effect,
    Event,
    Excluded,
    FindSnapshots,
    FoundFalse,
    GivenUp,
    HandedOver,
    HandOverOffered,
    HandOverTo,
    Hosted,
    HostFailed,
    HostRecordsSeen,
    Left,
    LookAgain,
    NewerGeneration,
    NodesSeen,
    OffersFound,
    Probed,
    ProbePeer,
    SnapshotKept,
    Suspected,
    TakeSnapshot,
)
from murmura.protocols.moe.evidence import ASKED_MAX, UNSEEN_S, Memory, choose
from murmura.protocols.moe.generation import changes, next_generation, plausible
from murmura.protocols.moe.membership import DISTRUST_S, Membership
from murmura.protocols.moe.messages import Seen, SnapshotOffer
from murmura.protocols.moe.returning import Returning, learn_of_successor
from murmura.protocols.moe.safeguard import ASK_AGAIN_S, Safeguard
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord

TICK_S: Final = 0.5
LOOK_AGAIN_S: Final = 1.0
"""Minimum interval between lookups, however many callers report newer generations."""
START_S: Final = 30.0
REBALANCE_S: Final = 3.0
HAND_OVERS_MAX: Final = 4
"""Maximum concurrent handovers. Each freezes an expert."""
SNAPSHOT_AGAIN_S: Final = 1.0
"""Retry delay for a snapshot that too few keepers stored."""


@dataclass(slots=True)
class _Own:
    epoch: int
    snapshot_due_s: float
    copying: bool = False
    """A snapshot is in flight. With a slow node or keeper, it may outlast the snapshot interval."""
    moving: bool = False
    final: bool = False
    """We are leaving and no node has capacity for it, so a final snapshot was requested."""
    safe: bool = False
    """A keeper has stored the final snapshot."""


@dataclass(slots=True)
class Placement:
    """The placement core; see the module docstring.

    Args:
      uids: all experts of the run.
      capacity: experts that this node is willing to host; 0 for one that only trains.
      rng: samples the low bits of generations, and must differ between hosts.
      orphan_after_s: how long an expert must be without a host before it is adopted.
      patience_s: how long each candidate has to adopt it before the next one may.
      starts_evenly: create only this node's share of `nodes_to_start`, unless the others create none
        for `START_S`. The whole model may not fit, and rebalancing is slow.
    """

    me: PeerID
    uids: Sequence[ExpertUID]
    capacity: int
    keepers: int
    snapshot_every_s: float
    rng: random.Random
    nodes_to_start: int = 1
    orphan_after_s: float = 2.0
    patience_s: float = 6.0
    wake_at_s: float = 0.0
    draining: bool = False
    own: dict[ExpertUID, _Own] = field(default_factory=dict)
    created: int = 0
    adopted: int = 0
    lost: int = 0
    gave_way: int = 0
    handed_over: int = 0
    taken_over: int = 0
    taken_back: int = 0
    membership: Membership = field(default_factory=Membership)
    starts_evenly: bool = field(default=False, kw_only=True)
    safeguard: Safeguard = field(default_factory=Safeguard, kw_only=True)
    _host_records: Mapping[ExpertUID, Sequence[HostRecord]] | None = None
    _memory: dict[ExpertUID, Memory] = field(init=False)
    _busy: dict[ExpertUID, str] = field(default_factory=dict)
    """The pending operation for each expert not yet hosted: find, create, adopt, take over, take back."""
    _returning: Returning = field(init=False)
    _moves: list[tuple[ExpertUID, PeerID]] = field(default_factory=list)
    """The handovers of a rebalancing that have not begun."""
    _taking: dict[tuple[ExpertUID, int], HandOverTo] = field(default_factory=dict)
    """Handovers in flight, by generation: an expert may return and leave again before the reply."""
    _hint_s: float = -math.inf
    _rebalance_at_s: float = 0.0
    _begun: bool = False
    _left: bool = False
    _uncreated: int = 0
    _creating_s: float = 0.0
    """When the number of experts that never had a host last changed."""

    def __post_init__(self) -> None:
        self._memory = {uid: Memory() for uid in self.uids}
        self._returning = Returning(self.me, is_exact=self.safeguard.needs_all)

    def restore(
        self,
        now_s: float,
        seen: Mapping[ExpertUID, Sequence[Seen]],
        offers: Mapping[ExpertUID, SnapshotOffer],
    ) -> None:
        """Restore the state from before a restart. Call before `start`.

        Args:
          seen: what `seen` returned then.
          offers: the locally stored snapshots, including our own.
        """
        self._returning.restore(now_s, self._memory, seen, offers)
        were_created = not self.safeguard.needs_all or all(m.epoch for m in self._memory.values())
        self.safeguard.is_trained |= were_created and any(o.version for o in offers.values())

    def start(self, now_s: float) -> Sequence[Effect]:
        self._rebalance_at_s = now_s + 2 * REBALANCE_S
        self.wake_at_s = now_s + TICK_S
        return ()

    def handle(self, event: Event) -> Sequence[Effect]:
        match event:
            case Tick(now_s):
                return self._tick(now_s)
            case NodesSeen(_, capacities):
                self.membership.seen(capacities)
                return ()
            case HostRecordsSeen(now_s, host_records):
                return self._host_records_seen(now_s, host_records)
            case Suspected(now_s, peer):
                return [ProbePeer(peer)] if self.membership.suspect(peer, now_s) else ()
            case FoundFalse(now_s, peer):
                self.membership.false_until_s[peer] = now_s + DISTRUST_S
                return ()
            case Excluded(_, peer, until_s):
                self.membership.exclude(peer, until_s)
                return ()
            case Probed(now_s, peer, alive):
                if alive:
                    self.membership.down.pop(peer, None)
                    return ()
                self.membership.down.setdefault(peer, now_s)
                return [Doubt(peer)]
            case NewerGeneration(now_s, uid, generation):
                return self._newer(now_s, uid, generation)
            case OffersFound():
                return self._offers_found(event)
            case Hosted(now_s, uid, generation):
                return self._hosted(now_s, uid, generation)
            case HostFailed(_, uid):
                return self._host_failed(uid)
            case SnapshotKept(now_s, uid, keepers, leaving):
                self.membership.leave(leaving, now_s)
                return self._snapshot_kept(now_s, uid, keepers)
            case HandOverOffered(_, peer, offer, uid):
                return self._hand_over_offered(peer, offer, uid)
            case HandedOver():
                return (*self._handed_over(event), *self._next_moves())
            case GivenUp(_, uid):
                self._memory[uid].is_given_up = self._memory[uid].missing_since_s is not None
                return ()
            case DrainWanted(now_s):
                self.draining = True
                return self._hand_over_all(now_s)
            case _:
                assert_never(event)

    @property
    def hosting(self) -> Mapping[ExpertUID, int]:
        """The hosted experts and their generations."""
        return {uid: own.epoch for uid, own in self.own.items()}

    def seen(self, uid: ExpertUID) -> Sequence[Seen]:
        """Return the observed hosts of an expert."""
        memory = self._memory.get(uid)
        return [Seen(*pair) for pair in memory.hosts.items()] if memory is not None else ()

    @property
    def to_take_back(self) -> int:
        """The number of experts from before our restart that are not reclaimed yet."""
        return len(self._returning.ours)

    def protects(self, uid: ExpertUID, now_s: float) -> bool:
        """Tell whether to refuse a host's snapshot for now, because it would replace our own state."""
        return uid in self.own or self._returning.protects(uid, now_s)

    @property
    def returning_until_s(self) -> float:
        """Until when orphans are reserved for the nodes that hosted them before our restart."""
        return self._returning.until_s

    @property
    def has_unlisted_host(self) -> bool:
        """Whether a node that was down announces an expert again, but is not yet a known member."""
        unlisted = self.membership.down.keys() - self.membership.capacities.keys()
        stated = (self._host_records or {}).values()
        return any(record.peer in unlisted for records in stated for record in records)

    @property
    def sightings(self) -> int:
        """Grows whenever what `seen` returns changes."""
        return sum(memory.changes for memory in self._memory.values())

    @property
    def orphans(self) -> int:
        """Experts with no known host."""
        return sum(memory.missing_since_s is not None for memory in self._memory.values())

    @property
    def memories(self) -> Mapping[ExpertUID, Memory]:
        """This node's observations, for reading."""
        return self._memory

    # --- what others have ---

    def _host_records_seen(
        self, now_s: float, host_records: Mapping[ExpertUID, Sequence[HostRecord]]
    ) -> Sequence[Effect]:
        self._host_records = host_records
        effects: list[Effect] = []
        for uid, memory in self._memory.items():
            live = self._live_host_records(uid)
            own = self.own.get(uid)
            # Only the first record counts: the other hosts have been replaced.
            for host_record in host_records.get(uid, ())[:1]:
                if own is None or host_record < HostRecord(own.epoch, self.me):
                    memory.seen(host_record.epoch, host_record.peer)
            if live:
                memory.alive |= live[0].epoch not in memory.before
                memory.epoch = max(memory.epoch, live[0].epoch)
            if live or own is not None:
                memory.found()
            elif memory.missing_since_s is None:
                memory.missing_since_s = now_s
            if own is not None and live and live[0] < HostRecord(own.epoch, self.me):
                effects += self._give_way(uid)
                self._returning.superseded(uid, now_s)
                if self.safeguard.is_trained and not (own.moving or self.draining):
                    self._returning.contest(uid, own.epoch, now_s)
        return effects

    def _live_host_records(self, uid: ExpertUID) -> Sequence[HostRecord]:
        """Return the claims of hosts that are not down."""
        assert self._host_records is not None
        return [
            host_record
            for host_record in self._host_records.get(uid, ())
            if host_record.peer not in self.membership.down
        ]

    def _newer(self, now_s: float, uid: ExpertUID, generation: int) -> Sequence[Effect]:
        own = self.own.get(uid)
        if own is None or own.epoch >= generation or now_s - self._hint_s < LOOK_AGAIN_S:
            return ()
        self._hint_s = now_s
        return [LookAgain(uid)]

    def _give_way(self, uid: ExpertUID) -> Sequence[Effect]:
        del self.own[uid]
        self.gave_way += 1
        return [Drop(uid, "superseded"), self._announce()]

    # --- taking what nobody has ---

    def _tick(self, now_s: float) -> Sequence[Effect]:
        self.wake_at_s = now_s + TICK_S
        self.membership.tick(now_s)
        if self.draining:
            return self._hand_over_all(now_s)
        effects: list[Effect] = [ProbePeer(peer) for peer in self.membership.due(now_s)]
        effects += self._snapshots(now_s)
        if self._host_records is None or not self._may_begin():
            return effects
        if not self._awaits_keepers(now_s):
            effects += self._take_back()
        orphans = [
            uid
            for uid, memory in self._memory.items()
            if memory.missing_since_s is not None and uid not in self.own
        ]
        if orphans:
            orphans = [uid for uid in orphans if self._is_due(self._memory[uid], now_s)]
            effects += self._take(now_s, orphans) or self._make_room(now_s, orphans)
            self._rebalance_at_s = now_s + REBALANCE_S
        elif now_s >= self._rebalance_at_s:
            self._rebalance_at_s = now_s + REBALANCE_S
            effects += self._rebalance(now_s)
        return effects

    def _is_due(self, memory: Memory, now_s: float) -> bool:
        rests = memory.awaited_s is not None and now_s < memory.awaited_s + ASK_AGAIN_S
        return memory.is_given_up or not (rests or self._returning.leaves_alone(memory, now_s))

    def _may_begin(self) -> bool:
        """Delay creating experts until nodes that start together have discovered each other."""
        if not self._begun:
            seen = self.safeguard.is_trained or any(m.epoch for m in self._memory.values())
            self._begun = seen or len(self._live_capacities()) >= self.nodes_to_start
        return self._begun

    def _awaits_keepers(self, now_s: float) -> bool:
        """After a restart, the other hosts get time to reconnect: their backups may be further."""
        if now_s >= self._returning.keepers_until_s or not self.keepers:
            return False
        others = self._memory.keys() - self._returning.ours.keys()
        hosts = {self._memory[uid].last_host for uid in others} - {None, self.me}
        is_training = self.safeguard.is_trained and not self.safeguard.final_versions
        return is_training and not hosts.issubset(self.membership.up)

    def _take_back(self) -> Sequence[Effect]:
        """Query for copies of our former experts, since keepers may have newer ones than our disk."""
        effects: list[Effect] = []
        for uid in [uid for uid in self._returning.ours if uid not in self._busy]:
            is_ours = self._returning.is_ours_still(uid, self._live_host_records(uid))
            if not (is_ours or (self._returning.may_be_further(uid) and not self.is_excluded)):
                del self._returning.ours[uid]
            elif self._has_capacity:
                effects.append(self._find(uid, "take back"))
        return effects

    def _take(self, now_s: float, orphans: Sequence[ExpertUID]) -> Sequence[Effect]:
        capacities = self._live_capacities()
        orders = assign(orphans, capacities, self._loads(), total=len(self.uids))
        share = self._first_share(now_s)
        all_are_here = share is not None and len(capacities) == self.nodes_to_start > 1
        effects: list[Effect] = []
        for uid, order in orders.items():
            memory = self._memory[uid]
            assert memory.missing_since_s is not None
            waited_s = now_s - memory.missing_since_s - self.orphan_after_s
            is_early = waited_s < 0 and not (all_are_here and not memory.epoch)
            if is_early or uid in self._busy or not order:
                continue
            if not memory.epoch and share is not None:
                if order[0] == self.me and len(self.own) + len(self._busy) < share:
                    effects.append(self._find(uid))
                continue
            if memory.last_host in self.membership.false_until_s.keys() - self.membership.excluded:
                order = [self.me]  # the others see that it has a host
            turn = int(waited_s / self.patience_s) + memory.failed
            if order[turn % len(order)] == self.me and self._has_capacity:
                effects.append(self._find(uid))
        return effects

    def _first_share(self, now_s: float) -> int | None:
        """Return how many experts to have while the nodes create them; None if there is no limit."""
        if not self.starts_evenly or self.safeguard.is_trained:
            return None
        uncreated = sum(not memory.epoch for memory in self._memory.values())
        if uncreated != self._uncreated:
            self._uncreated = uncreated
            self._creating_s = now_s
        if now_s >= self._creating_s + START_S:
            return None
        return min(self.capacity, math.ceil(len(self.uids) / self.nodes_to_start))

    @property
    def _has_capacity(self) -> bool:
        return len(self.own) + len(self._busy) < self.capacity and not self.is_excluded

    @property
    def is_excluded(self) -> bool:
        return self.me in self.membership.excluded

    def _find(self, uid: ExpertUID, why: str = "find") -> FindSnapshots:
        """Query for a snapshot. Keepers come first in the expert's `preference`, whatever its host."""
        self._busy[uid] = why
        up = self._memory[uid].up = frozenset(self.membership.up)
        asked = preference(uid, up)[:ASKED_MAX]
        if self._returning.is_pending(uid):
            asked += [r.peer for r in self._live_host_records(uid)[:1] if r.peer not in asked]
        return FindSnapshots(uid, tuple(asked))

    def _offers_found(self, event: OffersFound) -> Sequence[Effect]:
        uid = event.uid
        memory = self._memory[event.uid]
        if self._busy[uid] == "take back":
            return self._own_found(event)
        if memory.missing_since_s is None:  # it has found a host meanwhile
            del self._busy[uid]
            return ()
        memory.hear(event)
        choice = choose(event, memory, self.me, self.membership)
        failed = {self.me, *self.membership.false_until_s}
        choice = self.safeguard.review(choice, event, memory, failed)
        if choice == "wait":
            del self._busy[uid]  # ask again
            return ()
        self._busy[uid] = "create" if choice == "create" else "adopt"
        if choice == "create":
            return [Create(uid, next_generation(0, self.rng), lost=memory.is_lost)]
        offer, donors = choice
        memory.tried = offer.root
        base = offer.epoch if plausible(offer.epoch) else 0
        return [Adopt(uid, next_generation(max(memory.epoch, base), self.rng), offer, donors)]

    def _own_found(self, event: OffersFound) -> Sequence[Effect]:
        """Resume from the newest copy of our former expert, or the next one if that fetch failed."""
        uid = event.uid
        memory = self._memory[event.uid]
        found = self._returning.newest_of_ours(event, memory)
        live = self._live_host_records(uid)
        if found is not None and self._returning.asks_again(event, live):
            del self._busy[uid]
            return ()
        if (
            found is None
            or self.safeguard.is_behind_final(uid, found[0])
            or (not live and learn_of_successor(found[0], event, memory))
            or not self._returning.prevails(found[0], event, live)
        ):
            del self._busy[uid], self._returning.ours[uid]
            return ()
        offer, donors = found
        memory.tried = offer.root
        last = max(memory.epoch, offer.epoch)
        return [Adopt(uid, next_generation(last, self.rng, taken_back=True), offer, donors)]

    def _hosted(self, now_s: float, uid: ExpertUID, generation: int) -> Sequence[Effect]:
        how = self._busy.pop(uid, "")
        self._returning.hosted(uid, generation, now_s, taken_back=how == "take back")
        memory = self._memory[uid]
        live = self._live_host_records(uid) if self._host_records is not None else ()
        if live and live[0] < HostRecord(generation, self.me):
            self._returning.superseded(uid, now_s)
            return [Drop(uid, "superseded")]
        self.created += how == "create"
        self.lost += how == "create" and memory.is_lost
        self.adopted += how == "adopt"
        self.taken_over += how == "take over"
        self.taken_back += how == "take back"
        memory.alive = True
        memory.seen(generation, self.me)
        memory.epoch = generation
        memory.found()
        # Stagger the snapshots of a node's experts, but take a new expert's first one soon.
        self.own[uid] = _Own(generation, now_s + self.snapshot_every_s * fraction(uid))
        return [self._announce()]

    def _host_failed(self, uid: ExpertUID) -> Sequence[Effect]:
        if self._busy.pop(uid, None) in ("adopt", "take back"):
            memory = self._memory[uid]
            memory.failures.add(memory.tried)
            memory.failed += 1
        return ()

    # --- copies ---

    def _snapshots(self, now_s: float) -> Sequence[Effect]:
        effects: list[Effect] = []
        for uid, own in self.own.items():
            if own.snapshot_due_s <= now_s and not own.moving and not own.copying:
                own.snapshot_due_s = now_s + self.snapshot_every_s
                effects += self._snapshot(uid, own)
        return effects

    def _snapshot(self, uid: ExpertUID, own: _Own) -> Sequence[Effect]:
        keepers = tuple(preference(uid, self.membership.staying)[: self.keepers])
        own.copying = bool(keepers)
        return [TakeSnapshot(uid, own.epoch, keepers)] if keepers else ()

    def _snapshot_kept(self, now_s: float, uid: ExpertUID, keepers: int) -> Sequence[Effect]:
        own = self.own.get(uid)
        if own is None:
            return ()
        own.copying = False
        own.safe = keepers > 0 and own.final
        if keepers < self.keepers:
            own.snapshot_due_s = min(own.snapshot_due_s, now_s + SNAPSHOT_AGAIN_S)
        return ()

    # --- handing over ---

    def _rebalance(self, now_s: float) -> Sequence[Effect]:
        """Move experts to the least loaded node, if we are above our share and it is below."""
        loads = self._loads()
        mine = len(self.own)
        fair = len(self.uids) / max(1, len(self._live_capacities()))
        least = self._least(now_s)
        if least is None or mine <= fair or loads[least] + 2 > mine or self._taking:
            return ()
        if not self.safeguard.needs_all:
            return self._hand_over(self._best_for(least), least)
        # Every move pauses such a run, so they are made together.
        count = due_from(self.me, least, loads, self._live_capacities(), total=len(self.uids))
        self._moves = [(uid, least) for uid in across_layers(self.own, count)]
        return self._next_moves()

    def _next_moves(self) -> Sequence[Effect]:
        effects: list[Effect] = []
        while self._moves and len(self._taking) < HAND_OVERS_MAX and not self.draining:
            uid, to = self._moves.pop()
            if uid in self.own and not self.own[uid].moving and to in self._live_capacities():
                effects += self._hand_over(uid, to)
        return effects

    def _make_room(self, now_s: float, orphans: Sequence[ExpertUID]) -> Sequence[Effect]:
        """Free a slot if we are full and a former expert stays orphaned: only we may know its snapshot."""
        stuck = any(
            memory.missing_since_s is not None
            and now_s - memory.missing_since_s >= UNSEEN_S
            and self.me in memory.hosts.values()
            for memory in map(self._memory.__getitem__, orphans)
        )
        least = self._least(now_s)
        if self._has_capacity or not stuck or least is None or self._taking or not self.own:
            return ()
        return self._hand_over(self._best_for(least), least)

    def _least(self, now_s: float) -> PeerID | None:
        """Return the least loaded node that has spare capacity."""
        capacities = self._live_capacities()
        loads = self._loads()
        free = (node for node in self._takers(now_s, capacities) if loads[node] < capacities[node])
        return min(free, key=lambda node: (loads[node], node), default=None)

    def _best_for(self, node: PeerID) -> ExpertUID:
        """Return one of our experts, preferably one whose `preference` ranks this node above us."""
        return min(self.own, key=lambda uid: preference(uid, (self.me, node)).index(node))

    def _hand_over_all(self, now_s: float) -> Sequence[Effect]:
        """Hand all experts to the least loaded nodes, a few at a time. Snapshot those that do not fit."""
        capacities = self._live_capacities()
        loads = self._loads()
        full = not any(loads[node] < capacity for node, capacity in capacities.items())
        takers = self._takers(now_s, capacities)
        effects: list[Effect] = []
        for uid in [uid for uid, own in self.own.items() if not own.moving]:
            free = [node for node in preference(uid, takers) if loads[node] < capacities[node]]
            if not free or len(self._taking) >= HAND_OVERS_MAX:
                break
            to = min(free, key=lambda node: loads[node])
            loads[to] += 1
            effects += self._hand_over(uid, to)
        if full:
            effects += self._last_snapshots(now_s)
        if not self._left and not self._busy and not self._taking:
            self._left = all(own.safe for own in self.own.values()) if full else not self.own
            effects += [Left()] if self._left else []
        return effects

    def _last_snapshots(self, now_s: float) -> Sequence[Effect]:
        effects: list[Effect] = []
        for uid, own in self.own.items():
            if own.moving or own.copying:  # a snapshot in flight is older than the final one
                continue
            if own.final and (own.safe or now_s < own.snapshot_due_s):
                continue
            wanted = self._snapshot(uid, own)
            own.final = True
            own.safe = not wanted  # no keeper is available
            own.snapshot_due_s = now_s + self.snapshot_every_s
            effects += wanted
        return effects

    def _takers(self, now_s: float, capacities: Mapping[PeerID, int]) -> list[PeerID]:
        """Return the other nodes, except those that recently refused."""
        return [
            node
            for node in capacities
            if node != self.me and not self.membership.has_just_refused(node, now_s)
        ]

    def _hand_over(self, uid: ExpertUID, to: PeerID) -> Sequence[Effect]:
        own = self.own[uid]
        own.moving = True
        hand_over = self._taking[uid, own.epoch] = HandOverTo(uid, own.epoch, to)
        return [hand_over]

    def _handed_over(self, event: HandedOver) -> Sequence[Effect]:
        uid = event.uid
        to = self._taking.pop((uid, event.epoch)).peer
        if event.taken:
            self._returning.handed_over(uid)
        else:
            self.membership.refused_s[to] = event.now_s
            self._moves.clear()
        if event.is_leaving:
            self.membership.leave([to], event.now_s)
        if event.taken and changes(event.successor) == changes(event.epoch) + 1:
            # Do not wait for the DHT: we may exit and restart before it lists the successor.
            memory = self._memory[uid]
            memory.seen(event.successor, to)
            memory.epoch = max(memory.epoch, event.successor)
        own = self.own.get(uid)
        if own is None or own.epoch != event.epoch:
            return ()
        own.moving = False
        if not event.taken:
            return ()
        del self.own[uid]
        self.handed_over += 1
        return [Drop(uid, "handed over"), self._announce()]

    def _hand_over_offered(
        self, peer: PeerID, offer: SnapshotOffer, uid: ExpertUID
    ) -> Sequence[Effect]:
        if (
            self._host_records is None
            or uid not in self._memory
            or self.draining
            or uid in self._busy
            or uid in self.own
            or self._returning.is_pending(uid)
            or offer.host != peer
            or self._live_host_records(uid)[:1] != [HostRecord(offer.epoch, peer)]
            or not self._has_capacity
        ):
            return [AnswerHandOver(uid)]
        self._busy[uid] = "take over"
        return [Adopt(uid, next_generation(offer.epoch, self.rng), offer, (peer,))]

    # --- counting ---

    @property
    def free(self) -> int:
        """Spare capacity in experts, after counting hosted and pending ones."""
        return 0 if self.draining else max(0, self.capacity - len(self.own) - len(self._busy))

    def spare(self) -> Mapping[PeerID, int]:
        """Return how many more experts each other node has room for."""
        loads = self._loads()
        capacities = self._live_capacities()
        return {
            node: capacity - loads[node] for node, capacity in capacities.items() if node != self.me
        }

    def _live_capacities(self) -> dict[PeerID, int]:
        staying = self.membership.staying
        capacities = {
            node: capacity
            for node, capacity in self.membership.capacities.items()
            if node in staying
        }
        if not self.draining:
            capacities[self.me] = self.capacity
        return {node: capacity for node, capacity in capacities.items() if capacity > 0}

    def _loads(self) -> Counter[PeerID]:
        """Count each node's experts, according to the live claims."""
        loads: Counter[PeerID] = Counter({self.me: len(self.own)})
        for uid in self._host_records or ():
            if uid not in self.own and (host_records := self._live_host_records(uid)):
                loads[host_records[0].peer] += 1
        return loads

    def _announce(self) -> Announce:
        return Announce(tuple(sorted(self.hosting.items())))
