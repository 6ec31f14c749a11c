"""Expert replication, one core per node: the replicas of our experts, and those that we serve.

A replica serves another node's expert in that host's generation, and steps its own copy. The two are
averaged every few seconds, weighted by the rows each has trained on since (FedAvg, arXiv:1602.05629). A
replica is never a host, and adoption ignores it. Only the host's DHT record can appoint a replica.

| host's view of an expert | action |
|---|---|
| it has too few replicas, or takes more than `popular` of our time | ask a node with spare capacity |
| it takes less than half of that for a while | release its replicas |
| a replica has not averaged for LOST_S | remove it from the record |

| replica's view | action |
|---|---|
| its host does not respond | keep serving for HOSTLESS_S, to bridge the time until adoption |
| its host releases it, or a newer generation exists | stop |
| this node needs the capacity, hosts the expert itself, or leaves | stop, and notify the host |

Invariant: a replica belongs to one host and one generation, and is averaged into no other. It
accepts an offer only from the highest-ranked host in the DHT. The host admits only replicas that it
has appointed in its current generation (`is_replica`), and forgets them all when that changes. Both
sides check the generation again when the download ends, because the expert may have moved
meanwhile. A replica that misses the change may serve stale parameters for a while, but cannot
overwrite the new host's.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias, assert_never

from murmura.protocols.core import DrainWanted
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.messages import SnapshotOffer
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord

LOST_S: Final = 15.0
HOSTLESS_S: Final = 90.0
APPOINT_AGAIN_S: Final = 5.0
"""Minimum delay before asking a node that refused again."""
CALM_S: Final = 30.0
"""How long an expert keeps its replica after it stops being popular."""
APPOINTING_MAX: Final = 1
"""Maximum concurrent appointments. Each requires taking and transferring a snapshot."""


# --- events ---


@dataclass(frozen=True, slots=True)
class Measured:
    """A periodic report of this node's load."""

    now_s: float
    own: Mapping[ExpertUID, int]
    """The hosted experts and their generations."""
    shares: Mapping[ExpertUID, float]
    """The fraction of recent time that each of them spent computing."""
    spare: Mapping[PeerID, int]
    """The spare capacity, in experts, of each other responsive node."""
    free: int
    """Our spare capacity in experts, after counting hosted and pending ones."""


@dataclass(frozen=True, slots=True)
class RightfulSeen:
    """Each expert's host according to the DHT, excluding this node."""

    now_s: float
    host_records: Mapping[ExpertUID, Sequence[HostRecord]]


@dataclass(frozen=True, slots=True)
class Appointed:
    """A node has accepted or refused our request to be a replica."""

    now_s: float
    appoint: Appoint
    taken: bool


@dataclass(frozen=True, slots=True)
class AverageAsked:
    """A replica of ours has averaged with us."""

    now_s: float
    uid: ExpertUID
    peer: PeerID


@dataclass(frozen=True, slots=True)
class Offered:
    """A host asks us to be a replica of its expert. The signature is verified."""

    now_s: float
    peer: PeerID
    uid: ExpertUID
    offer: SnapshotOffer


@dataclass(frozen=True, slots=True)
class Replicated:
    """The replica is now serving, or could not be fetched or built. The host is notified afterwards."""

    now_s: float
    uid: ExpertUID
    done: bool


@dataclass(frozen=True, slots=True)
class AverageOver:
    """We have averaged with the host; `heard` is false when it did not answer."""

    now_s: float
    uid: ExpertUID
    epoch: int
    heard: bool


@dataclass(frozen=True, slots=True)
class Released:
    """This peer, as host, releases our replica, or, as replica, has stopped."""

    peer: PeerID
    uid: ExpertUID
    epoch: int


Event: TypeAlias = (
    Measured
    | RightfulSeen
    | Appointed
    | AverageAsked
    | Offered
    | Replicated
    | AverageOver
    | Released
    | DrainWanted
)

# --- effects ---


@dataclass(frozen=True, slots=True)
class Appoint:
    """Take a snapshot, and ask this node to fetch it and serve as a replica."""

    uid: ExpertUID
    epoch: int
    peer: PeerID


@dataclass(frozen=True, slots=True)
class Name:
    """List these replicas in our DHT records from now on."""

    replicas: Mapping[ExpertUID, tuple[PeerID, ...]]


@dataclass(frozen=True, slots=True)
class Replicate:
    """Fetch this snapshot from its host, and serve the expert."""

    uid: ExpertUID
    offer: SnapshotOffer


@dataclass(frozen=True, slots=True)
class RefuseReplica:
    uid: ExpertUID


@dataclass(frozen=True, slots=True)
class AverageWith:
    """Send our parameters to the host, and load the mean that it returns."""

    uid: ExpertUID
    epoch: int
    host: PeerID


@dataclass(frozen=True, slots=True)
class StopServing:
    uid: ExpertUID
    epoch: int


@dataclass(frozen=True, slots=True)
class Release:
    """Notify this peer that the replica has ended."""

    uid: ExpertUID
    epoch: int
    peer: PeerID


Effect: TypeAlias = Appoint | Name | Replicate | RefuseReplica | AverageWith | StopServing | Release


@dataclass(slots=True)
class _Own:
    """An expert that we host."""

    epoch: int
    heard_s: dict[PeerID, float] = field(default_factory=dict)
    """Our replicas, with when each last averaged."""
    admitted_s: dict[PeerID, float] = field(default_factory=dict)
    """When each replica was last admitted to average, whatever the outcome."""
    wanted_s: float = -math.inf
    """When it last was popular."""


@dataclass(slots=True)
class _Serving:
    """Another node's expert that we serve as a replica."""

    epoch: int
    host: PeerID
    due_s: float
    heard_s: float
    averaging: bool = False


@dataclass(slots=True)
class Replicas:
    """The replication core; see the module docstring.

    Args:
      each: replicas per expert, capacity permitting.
      popular: an expert that takes a larger fraction of its host's time gets one more.
      average_s: the interval between averages.
    """

    me: PeerID
    each: int
    popular: float
    average_s: float
    wake_at_s: float = math.inf
    """Measured events drive this core, so it needs no Tick."""
    own: dict[ExpertUID, _Own] = field(default_factory=dict)
    serving: dict[ExpertUID, _Serving] = field(default_factory=dict)
    averages: int = 0
    """Successful averages with hosts."""
    _fetching: dict[ExpertUID, SnapshotOffer] = field(default_factory=dict)
    _appointing: set[ExpertUID] = field(default_factory=set)
    _asked_s: dict[PeerID, float] = field(default_factory=dict)
    _host_records: Mapping[ExpertUID, Sequence[HostRecord]] = field(default_factory=dict)
    _free: int = 0
    _named: Mapping[ExpertUID, tuple[PeerID, ...]] = field(default_factory=dict)
    _leaving: bool = False

    def start(self, now_s: float) -> Sequence[Effect]:
        return ()

    def handle(self, event: Event) -> Sequence[Effect]:
        match event:
            case Measured():
                return self._measured(event)
            case RightfulSeen(_, host_records):
                self._host_records = host_records
                gone = [uid for uid in self.serving if self._overtaken(uid)]
                return [effect for uid in gone for effect in self._stop(uid, tell=False)]
            case Appointed():
                return self._appointed(event)
            case AverageAsked(now_s, uid, peer):
                own = self.own.get(uid)
                if own is not None and peer in own.heard_s:
                    own.heard_s[peer] = now_s
                return ()
            case Offered():
                return self._offered(event)
            case Replicated():
                return self._replicated(event)
            case AverageOver():
                return self._average_over(event)
            case Released(peer, uid, generation):
                return self._released(peer, uid, generation)
            case DrainWanted():
                self._leaving = True
                return [*self._stop_all(), *self._let_all_go()]
            case _:
                assert_never(event)

    def is_replica(self, uid: ExpertUID, generation: int, peer: PeerID) -> bool:
        """Tell whether a peer may average with the expert that we host."""
        own = self.own.get(uid)
        return own is not None and own.epoch == generation and peer in own.heard_s

    def admits(self, uid: ExpertUID, peer: PeerID, now_s: float) -> bool:
        """Return whether a replica may average now, and record it if so.

        Each average may replace half of the expert, so ten at once would overwrite it entirely.
        """
        admitted_s = self.own[uid].admitted_s
        if now_s - admitted_s.get(peer, -math.inf) < self.average_s / 2:
            return False
        admitted_s[peer] = now_s
        return True

    def forget(self, uid: ExpertUID) -> None:
        """Drop the replica of an expert that we now host ourselves."""
        self.serving.pop(uid, None)

    # --- as a host ---

    def _measured(self, event: Measured) -> Sequence[Effect]:
        self._free = event.free
        effects: list[Effect] = [*self._make_room(), *self._average(event.now_s)]
        self.own = {
            uid: own
            if (own := self.own.get(uid)) is not None and own.epoch == generation
            else _Own(generation)
            for uid, generation in event.own.items()
        }
        for uid, own in self.own.items():
            for peer in [p for p, at_s in own.heard_s.items() if event.now_s - at_s >= LOST_S]:
                del own.heard_s[peer]
            share = event.shares.get(uid, 0.0)
            if share > self.popular or (own.heard_s and share > self.popular / 2):
                own.wanted_s = event.now_s
            effects += self._let_go(uid, own, event.now_s)
        effects += self._name()
        if not self._leaving:
            effects += self._appoint(event)
        return effects

    def _wanted(self, own: _Own, now_s: float) -> int:
        return self.each + (now_s - own.wanted_s < CALM_S)

    def _let_go(self, uid: ExpertUID, own: _Own, now_s: float) -> Sequence[Effect]:
        surplus = sorted(own.heard_s)[self._wanted(own, now_s) :]
        for peer in surplus:
            del own.heard_s[peer]
        return [Release(uid, own.epoch, peer) for peer in surplus]

    def _appoint(self, event: Measured) -> Sequence[Effect]:
        """Ask the node with the most spare capacity to replicate our busiest expert."""
        now_s = event.now_s
        wanting = [
            uid
            for uid, own in self.own.items()
            if len(own.heard_s) < self._wanted(own, now_s) and uid not in self._appointing
        ]
        for uid in sorted(wanting, key=lambda uid: (-event.shares.get(uid, 0.0), uid)):
            if len(self._appointing) >= APPOINTING_MAX:
                break
            own = self.own[uid]
            able = [
                (-spare, peer)
                for peer, spare in event.spare.items()
                if spare > 0
                and peer not in own.heard_s
                and now_s - self._asked_s.get(peer, -math.inf) >= APPOINT_AGAIN_S
            ]
            if able:
                _, peer = min(able)
                self._asked_s[peer] = now_s
                self._appointing.add(uid)
                return [Appoint(uid, own.epoch, peer)]
        return ()

    def _appointed(self, event: Appointed) -> Sequence[Effect]:
        uid = event.appoint.uid
        generation = event.appoint.epoch
        peer = event.appoint.peer
        self._appointing.discard(uid)
        own = self.own.get(uid)
        if not event.taken:
            return ()
        if own is None or own.epoch != generation or self._leaving:
            return [Release(uid, generation, peer)]
        own.heard_s[peer] = event.now_s
        self._asked_s.pop(peer, None)  # it has room, perhaps for more
        return self._name()

    def _let_all_go(self) -> Sequence[Effect]:
        gone = [
            Release(uid, own.epoch, peer) for uid, own in self.own.items() for peer in own.heard_s
        ]
        for own in self.own.values():
            own.heard_s.clear()
        return [*gone, *self._name()]

    def _name(self) -> Sequence[Effect]:
        named = {uid: tuple(sorted(own.heard_s)) for uid, own in self.own.items() if own.heard_s}
        if named == self._named:
            return ()
        self._named = named
        return [Name(named)]

    # --- as a replica ---

    def _offered(self, event: Offered) -> Sequence[Effect]:
        uid = event.uid
        offer = event.offer
        rightful = self._host_records.get(uid, ())[:1]
        if (
            self._leaving
            or uid in self.serving
            or uid in self._fetching
            or uid in self.own
            or list(rightful) != [HostRecord(offer.epoch, event.peer)]
            or len(self.serving) + len(self._fetching) >= self._free
        ):
            return [RefuseReplica(uid)]
        self._fetching[uid] = offer
        return [Replicate(uid, offer)]

    def _replicated(self, event: Replicated) -> Sequence[Effect]:
        offer = self._fetching.pop(event.uid)
        if not event.done:
            return ()
        if event.uid in self.own or self._leaving:
            return [StopServing(event.uid, offer.epoch)]
        self.serving[event.uid] = _Serving(
            offer.epoch, offer.host, event.now_s + self.average_s, event.now_s
        )
        return self._stop(event.uid, tell=False) if self._overtaken(event.uid) else ()

    def _average(self, now_s: float) -> Sequence[Effect]:
        effects: list[Effect] = []
        for uid, serving in list(self.serving.items()):
            if now_s - serving.heard_s >= HOSTLESS_S:
                effects += self._stop(uid, tell=False)
            elif now_s >= serving.due_s and not serving.averaging:
                serving.averaging = True
                effects.append(AverageWith(uid, serving.epoch, serving.host))
        return effects

    def _average_over(self, event: AverageOver) -> Sequence[Effect]:
        serving = self.serving.get(event.uid)
        if serving is None or serving.epoch != event.epoch:
            return ()
        serving.averaging = False
        serving.due_s = event.now_s + self.average_s
        if event.heard:
            serving.heard_s = event.now_s
            self.averages += 1
        return ()

    def _released(self, peer: PeerID, uid: ExpertUID, generation: int) -> Sequence[Effect]:
        own = self.own.get(uid)
        if own is not None and own.epoch == generation and own.heard_s.pop(peer, None) is not None:
            return self._name()
        serving = self.serving.get(uid)
        if serving is not None and (serving.host, serving.epoch) == (peer, generation):
            return self._stop(uid, tell=False)
        return ()

    def _make_room(self) -> Sequence[Effect]:
        """Hosting takes priority over serving replicas."""
        surplus = len(self.serving) + len(self._fetching) - max(0, self._free)
        latest = sorted(self.serving)[: max(0, surplus)]
        return [effect for uid in latest for effect in self._stop(uid, tell=True)]

    def _overtaken(self, uid: ExpertUID) -> bool:
        host_records = self._host_records.get(uid, ())
        return bool(host_records) and host_records[0].epoch > self.serving[uid].epoch

    def _stop(self, uid: ExpertUID, *, tell: bool) -> Sequence[Effect]:
        serving = self.serving.pop(uid)
        stop = StopServing(uid, serving.epoch)
        return [stop, Release(uid, serving.epoch, serving.host)] if tell else [stop]

    def _stop_all(self) -> Sequence[Effect]:
        return [effect for uid in list(self.serving) for effect in self._stop(uid, tell=True)]
