"""Cores of a collective run in virtual time: groups form at once, and there are no numbers, only whose steps are in them."""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from murmura.protocols.averaging.contacts import Contacts
from murmura.protocols.collective.adaptive.planning import adaptive_collective
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    AdoptState,
    ApplyMean,
    AskSpeed,
    AskStatus,
    BeginRound,
    CancelRound,
    CollectiveEffect,
    CollectiveEvent,
    DropMean,
    FetchState,
    MeanApplied,
    MeanArrived,
    MeanRejected,
    OuterTaken,
    PrepareSamples,
    RollBack,
    RolledBack,
    RoundBegun,
    RoundMissed,
    SamplesPrepared,
    SpeedOffered,
    SpeedTested,
    StateAdopted,
    StateFailed,
    StateFetched,
    StatusAnswered,
    StatusFailed,
    Stopped,
    StopWanted,
    TakeOuter,
    TimedStep,
    TrainStep,
)
from murmura.protocols.collective.fixed import fixed_collective
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.policies import Planning
from murmura.protocols.collective.recipe import RECIPES, Budget
from murmura.protocols.collective.rounds import Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.core import (
    Blame,
    ContactsFound,
    DrainWanted,
    Left,
    LookForContacts,
    Received,
    Send,
    Tick,
    Trained,
)
from murmura.protocols.ids import PeerID

GATHER_S = 3.0
"""A group waits so long for members after the first one."""
LINK_S = 0.01


def peer(number: int) -> PeerID:
    return PeerID(b"peer" + number.to_bytes(4, "big"))


@dataclass(slots=True)
class Node:
    """A core and what its shell would keep."""

    core: Collective[Planning]
    step_s: float
    exchange_s: float
    work: list[Counter[PeerID]]
    """In the outer state, by fragment: local steps of whom."""
    means: dict[int, Counter[PeerID]] = field(default_factory=dict)
    fetched: dict[int, Counter[PeerID]] = field(default_factory=dict)
    trained: int = 0
    ticks: set[float] = field(default_factory=set)
    alive: bool = True
    left: bool = False
    stopped: bool = False
    not_finite: bool = False
    """Its next steps are not."""
    blamed: list[PeerID] = field(default_factory=list)
    counted: int = 0
    """States taken over that had this node's steps in them."""
    newest: dict[int, tuple[PeerID, ...]] = field(default_factory=dict)
    """By fragment: who was in its newest round."""
    begun: list[BeginRound] = field(default_factory=list)
    positions: list[int] = field(default_factory=list)
    """The samples that it has trained in an adaptive run, where `step_s` is for a global batch."""
    fetch_s: float = 0.0
    """How long a fetched state is in transit."""
    job_s: Callable[[], float] = float
    """How long an outer gradient, an outer step or an adoption takes."""
    forge: Callable[[bytes], bytes] = bytes
    """Changes its reports."""
    win_rate: float = 0.9
    """The share of the pairs of a spot check that its updates win; 0.5 if it does not train."""
    offered_s: float | None = None
    """The `step_s` that it claims in reserve, if not the true one; 0 offers nothing."""
    tested_s: float = 0.0
    """Its machine's `step_s`, if it only pretends to train faster."""
    computes_loss: bool = True
    pairs_tested: int = 0
    lacks: range = range(0)
    """The positions whose shards it cannot get."""
    preparing: tuple[int, ...] = ()


@dataclass(slots=True)
class Group:
    members: dict[PeerID, int] = field(default_factory=dict)
    cancelled: set[PeerID] = field(default_factory=set)
    closed: bool = False
    notes: dict[PeerID, bytes] = field(default_factory=dict)


class World:
    """Nodes, a directory that names all of them, and an averager that never errs unless told to."""

    def __init__(self, spec: CollectiveSpec, *, steps: int, seed: int = 0, batch: int = 8) -> None:
        self.budget = None
        if spec.recipe:
            self.budget = Budget(steps, batch, RECIPES[spec.recipe], spec.spares)
        self.spec = spec
        self.schedule = Schedule(spec.fragments, spec.local_steps, steps)
        self.now_s = 0.0
        self.nodes: dict[PeerID, Node] = {}
        self.groups: dict[tuple[int, int, bytes], Group] = {}
        self.missing: Callable[[PeerID, int, int], bool] = lambda who, fragment, version: False
        """Who misses a round that others finish."""
        self.rejects: Callable[[PeerID, int], bool] = lambda who, version: False
        """Who rejects the mean of a round."""
        self.misses_the_end = False
        """And whether their steps count in it all the same."""
        self.apart: Callable[[PeerID, PeerID], bool] = lambda one, other: False
        self.is_streamed = False
        self.has_begun = False
        self.failover_s = math.inf
        self.gather_s = GATHER_S
        self.lone_timeouts = 0
        """Rounds in which one peer waited all that time in vain."""
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._rng = random.Random(seed)

    def add(
        self,
        number: int,
        *,
        step_s: float = 1.0,
        exchange_s: float = 0.5,
        founds: bool = False,
        step: int = 0,
        fragments: list[Fragment] | None = None,
        work: list[Counter[PeerID]] | None = None,
    ) -> Node:
        who = peer(number)
        options = PeerOptions(
            rng=random.Random(self._rng.random()),
            founds=founds,
            kept=fragments is not None,
            step=step,
            fragments=fragments,
            halts=True,
            has_begun=lambda: self.has_begun,
            failover_s=self.failover_s,
        )
        if self.budget:
            core = adaptive_collective(
                who, self.spec, self.budget, options, is_streamed=self.is_streamed
            )
        else:
            core = fixed_collective(who, self.spec, self.schedule, options)
        node = Node(core, step_s, exchange_s, work or [Counter() for _ in core.state.fragments])
        self.nodes[who] = node
        self._perform(who, core.start(self.now_s))
        self.tell_contacts()
        return node

    def tell_contacts(self) -> None:
        """The directory names everybody who is there, as far as the network reaches."""
        live = [who for who, node in self.nodes.items() if node.alive and not node.left]
        for who in live:
            reached = tuple(other for other in live if not self.apart(who, other))
            self.feed(who, ContactsFound(self.now_s, reached))

    def kill(self, number: int) -> None:
        self.nodes[peer(number)].alive = False
        self.tell_contacts()

    def drain(self, number: int) -> None:
        self.feed(peer(number), DrainWanted(self.now_s))

    def drain_soon(self, who: PeerID) -> None:
        self._soon(LINK_S, who, lambda: DrainWanted(self.now_s))

    def stop(self, number: int) -> None:
        self.feed(peer(number), StopWanted(self.now_s))

    def run(self, until_s: float) -> None:
        while self._events and self._events[0][0] <= until_s:
            self.now_s, _, do = heapq.heappop(self._events)
            do()
        self.now_s = until_s

    def feed(self, who: PeerID, event: CollectiveEvent) -> None:
        node = self.nodes[who]
        if node.alive and not node.left:
            self._perform(who, node.core.handle(event))

    def later(self, seconds: float, do: Callable[[], None]) -> None:
        heapq.heappush(self._events, (self.now_s + seconds, next(self._order), do))

    def _soon(self, seconds: float, who: PeerID, event: Callable[[], CollectiveEvent]) -> None:
        self.later(seconds, lambda: self.feed(who, event()))

    def _perform(self, who: PeerID, effects: list[CollectiveEffect]) -> None:
        for effect in effects:
            self._do(who, self.nodes[who], effect)
        node = self.nodes[who]
        wake_s = node.core.wake_at_s
        if wake_s < float("inf") and wake_s not in node.ticks:
            node.ticks.add(wake_s)
            self._soon(max(0.0, wake_s - self.now_s), who, lambda: Tick(self.now_s))

    def _do(self, who: PeerID, node: Node, effect: CollectiveEffect) -> None:
        match effect:
            case PrepareSamples(positions):
                node.preparing = positions
                self.later(0.0, lambda: self._prepare(who, positions))
            case TrainStep(_, work) if work:
                assert not self.is_streamed or work.positions == node.preparing
                node.positions += work.positions
                count = len(work.positions)
                took_s = node.step_s * count / self.budget.batch
                self._soon(
                    took_s,
                    who,
                    lambda: TimedStep(self.now_s, not node.not_finite, count, took_s, 0.0),
                )
            case TrainStep():
                self._soon(node.step_s, who, lambda: self._trained(node))
            case BeginRound():
                node.begun.append(effect)
                job_s = node.job_s()
                self._soon(job_s, who, lambda: RoundBegun(self.now_s, effect.fragment, True))
                self.later(job_s + 0.001, lambda: self._gather(who, effect))
            case ApplyMean(index):
                node.newest[index] = tuple(node.means[index])
                node.work[index] += node.means.pop(index)
                wins, check_s = self._check(node, effect.check) if effect.check else ((), 0.0)
                job_s = node.job_s() + check_s
                self._soon(job_s, who, lambda: MeanApplied(self.now_s, index, True, wins))
            case RollBack():
                self._soon(0.0, who, lambda: RolledBack(self.now_s))
            case TakeOuter(index):
                self._soon(0.0, who, lambda: OuterTaken(self.now_s, index))
            case AdoptState(index, counted):
                node.work[index] = node.fetched.pop(index)
                node.counted += counted
                self._soon(node.job_s(), who, lambda: StateAdopted(self.now_s, index, True))
            case AskStatus(other):
                self._soon(2 * LINK_S, who, lambda: self._status(who, other))
            case AskSpeed(other, test, seconds_max) if test:
                step_s = self.nodes[other].tested_s or self.nodes[other].step_s
                took_s = step_s * test.samples / self.budget.batch
                result = "passed" if took_s < seconds_max else "late"
                self._soon(
                    min(took_s, seconds_max), who, lambda: SpeedTested(self.now_s, other, result)
                )
            case AskSpeed(other):
                self._soon(2 * LINK_S, who, lambda: self._offer(who, other))
            case FetchState(other, index):
                self.later(0.5, lambda: self._deliver(who, self._fetch(who, other, index)))
            case Send(other, message):
                if not self.apart(who, other):
                    self._soon(LINK_S, other, lambda: Received(self.now_s, who, message))
            case Blame(other, _):
                node.blamed.append(other)
            case CancelRound(index, _) if [b for b in node.begun if b.fragment == index][-1].alone:
                pass
            case CancelRound(index, version):
                key = index, version, node.core.state.fragments[index].lineage_hash
                group = self.groups.setdefault(key, Group())
                if not group.closed:
                    group.members.pop(who, None)
                    group.cancelled.add(who)
                closed = group.closed
                if node.core.state.fragments[index].round != "beginning":
                    self._soon(0.0, who, lambda: RoundMissed(self.now_s, index, version, closed))
            case DropMean(index):
                node.means.pop(index, None)
            case Stopped():
                node.stopped = True
                self.drain_soon(who)
            case Left():
                node.left = True
                self.tell_contacts()
            case LookForContacts():
                self.later(LINK_S, self.tell_contacts)

    def _prepare(self, who: PeerID, positions: tuple[int, ...]) -> None:
        node = self.nodes[who]
        if not positions or positions != node.preparing:
            return
        if any(position in node.lacks for position in positions):
            self.later(2.0, lambda: self._prepare(who, positions))
        else:
            self.feed(who, SamplesPrepared(self.now_s, positions))

    def _check(self, node: Node, check: SpotCheck) -> tuple[tuple[bool, ...], float]:
        """Return a spot check's outcomes and its time. A forward pass costs a third of a step."""
        (other,) = (n for who, n in self.nodes.items() if member_name(who) == check.name)
        pairs, trained = check.pairs if node.computes_loss else (), set(other.positions)
        wins = check.until_decided(
            self._rng.random() < (other.win_rate if own in trained else 0.5) for own, _ in pairs
        )
        node.pairs_tested += len(wins)
        return wins, len(wins) * 4 / 3 * node.step_s / self.budget.batch

    def _deliver(self, who: PeerID, event: CollectiveEvent) -> None:
        self._soon(self.nodes[who].fetch_s, who, lambda: replace(event, now_s=self.now_s))

    def _trained(self, node: Node) -> CollectiveEvent:
        node.trained += not node.not_finite
        return Trained(self.now_s, not node.not_finite)

    def _status(self, who: PeerID, other: PeerID) -> CollectiveEvent:
        if not self.nodes[other].alive or self.apart(who, other):
            return StatusFailed(self.now_s, other)
        return StatusAnswered(self.now_s, other, self.nodes[other].core.status)

    def _offer(self, who: PeerID, other: PeerID) -> CollectiveEvent:
        node = self.nodes[other]
        step_s = node.step_s if node.offered_s is None else node.offered_s
        answers = node.alive and not self.apart(who, other) and node.core.planning.roster.in_reserve
        return SpeedOffered(self.now_s, other, step_s / self.budget.batch if answers else 0.0)

    def _fetch(self, who: PeerID, other: PeerID, index: int) -> CollectiveEvent:
        donor = self.nodes[other]
        if not donor.alive or self.apart(who, other):
            return StateFailed(self.now_s, index, other)
        self.nodes[who].fetched[index] = Counter(donor.work[index])
        self.nodes[who].newest[index] = donor.newest.get(index, ())
        fragment = donor.core.state.fragments[index]
        has_ours = who in donor.newest.get(index, ())
        return StateFetched(
            self.now_s, index, other, fragment.version, fragment.hashes, has_ours, fragment.plan
        )

    # --- groups ---

    def _gather(self, who: PeerID, wanted: BeginRound) -> None:
        index, version = wanted.fragment, wanted.version
        if wanted.alone:
            self.nodes[who].means[index] = Counter({who: wanted.weight})
            self.feed(who, MeanArrived(self.now_s, index, version, (who,), (wanted.note,)))
            return
        key = (index, version, wanted.lineage_hash)
        group = self.groups.setdefault(key, Group())
        if who in group.cancelled:
            self.feed(who, RoundMissed(self.now_s, index, version))
            return
        if group.closed:
            self.feed(who, RoundMissed(self.now_s, index, version))
            return
        group.members[who] = wanted.weight
        group.notes[who] = self.nodes[who].forge(wanted.note)
        if self.budget:
            gathering = self.nodes[who].core.planning.gathering
            wait_s = gathering.ceiling_s if len(group.members) == 1 else gathering.floor_s
            complete = gathering.peers <= group.members.keys()
            self.later(0.0 if complete else wait_s, lambda: self._close(group, index, version))
            return
        if len(group.members) == 1:
            self.later(self.gather_s, lambda: self._close(group, index, version))
        if 1 < len(group.members) == sum(n.alive and not n.left for n in self.nodes.values()):
            self._close(group, index, version)

    def _surplus(self, group: Group) -> list[PeerID]:
        """The first member stands for the rendezvous peer, which prefers the peers that it expects."""
        first = next(iter(group.members))
        gathering = self.nodes[first].core.planning.gathering
        contacts = Contacts(first)
        contacts.restrict(gathering.peers, is_closed=gathering.is_closed)
        return contacts.surplus(group.members, self.spec.group_max)

    def _close(self, group: Group, index: int, version: int) -> None:
        if group.closed:
            return
        group.closed = True
        for who in self._surplus(group) if self.budget and group.members else ():
            del group.members[who]
            self._soon(0.0, who, lambda: RoundMissed(self.now_s, index, version))
        self.lone_timeouts += [self.nodes[who].left for who in group.members] == [False]
        sides: dict[PeerID, dict[PeerID, int]] = {}
        counts = self.misses_the_end
        for who, weight in group.members.items():
            if not self.nodes[who].alive:
                continue
            missing = self.missing(who, index, version)
            if missing:
                self._soon(1.0, who, lambda: RoundMissed(self.now_s, index, version, counts))
            if counts or not missing:
                first = next((w for w in sides if not self.apart(who, w)), who)
                sides.setdefault(first, {})[who] = weight
        for side in sides.values():
            self._finish(group, side, index, version)

    def _finish(self, group: Group, side: dict[PeerID, int], index: int, version: int) -> None:
        members = tuple(sorted(side))
        for who in members:
            if len(members) == 1:
                self._soon(0.1, who, lambda: RoundMissed(self.now_s, index, version))
                continue
            node = self.nodes[who]
            if self.missing(who, index, version):
                continue
            if self.rejects(who, version):
                self._soon(0.1, who, lambda: MeanRejected(self.now_s, index, version, True))
                continue

            def arrived(node: Node = node) -> CollectiveEvent:
                node.means[index] = Counter(side)
                return MeanArrived(
                    self.now_s, index, version, members, tuple(map(group.notes.get, members))
                )

            slowest_s = max(self.nodes[member].exchange_s for member in members)
            self._soon(slowest_s if self.budget else node.exchange_s, who, arrived)
