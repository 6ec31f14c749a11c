"""A node's lifecycle: its state, since when and why. A pure core: `(now, event) -> effects`.

    starting ----> joining ----> syncing <----> serving ----> draining ----> left
                      ^             |              |
                      +--------- isolated <--------+        (any state but left may drain or leave)

                   paused: replaces joining, syncing and isolated while the owner uses the machine

Rules:
- `TABLE` defines all transitions. An event that it does not list for the state causes none,
  because late and repeated reports are normal.
- Events carry the time. This core knows nothing about peer discovery or the services.
- Facts persist across states: a node that was in sync before it was isolated returns straight to serving
  once it has peers, unless its services have reported falling behind.

Invariant: a shutdown is irreversible, and `Drain` and `Leave` are each emitted at most once. They
accompany only the transitions into draining and left. In `TABLE`, draining leads only to left,
which leads nowhere, and neither state can become isolated. Signals, commands and services can
therefore report in any order without coordination.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass
from typing import Final, TypeAlias, assert_never

from murmura.protocols.errors import LocalProtocolError


class LifecycleState(enum.StrEnum):
    STARTING = "starting"
    """Local setup only: identity and sockets."""
    JOINING = "joining"
    """Looking for peers of the run, retrying indefinitely with backoff."""
    SYNCING = "syncing"
    """Has peers, and is fetching the state that it will host."""
    SERVING = "serving"
    """Does its work in the run."""
    ISOLATED = "isolated"
    """Had or expected peers, but has seen none for a while; redials."""
    PAUSED = "paused"
    """The owner is using the machine. The node stays connected and healthy, but is idle and holds nothing."""
    DRAINING = "draining"
    """Accepts no new work, finishes what is in flight, then leaves."""
    LEFT = "left"
    """Nothing runs any more."""


# -- events ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Started:
    """Identity and sockets are up."""

    now_s: float


@dataclass(frozen=True, slots=True)
class Joined:
    """We are part of the swarm: a peer answered, or we are the first of a new swarm."""

    now_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class Synced:
    """All our services hold the state they need."""

    now_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class FellBehind:
    """A service must fetch state before it can continue (a new stage, or missed steps)."""

    now_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class PeersCounted:
    """How many peers we have a live connection to."""

    now_s: float
    count: int
    others_left: bool = False
    """All other members have left for good."""


@dataclass(frozen=True, slots=True)
class Paused:
    """The owner has paused the node before training started. A training node drains first."""

    now_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class Resumed:
    """The owner has ended the pause."""

    now_s: float
    reason: str


@dataclass(frozen=True, slots=True)
class DrainAsked:
    """A graceful shutdown was requested by a signal, the CLI or a preemption notice."""

    now_s: float
    reason: str
    deadline_s: float
    """Seconds from now; what is not done by then is dropped."""


@dataclass(frozen=True, slots=True)
class Drained:
    """Every service has finished draining."""

    now_s: float


@dataclass(frozen=True, slots=True)
class LeaveAsked:
    """Leave immediately, after a second signal or a fatal error."""

    now_s: float
    reason: str


Event: TypeAlias = (
    Started
    | Joined
    | Synced
    | FellBehind
    | PeersCounted
    | Paused
    | Resumed
    | DrainAsked
    | Drained
    | LeaveAsked
)


# -- effects ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Entered:
    """The state changed. Report it once, to the log and the supervisor."""

    state: LifecycleState
    reason: str


@dataclass(frozen=True, slots=True)
class Redial:
    """Dial the bootstrap addresses and remembered peers again, now."""


@dataclass(frozen=True, slots=True)
class Drain:
    """Stop accepting work and hand over all state before the deadline."""

    deadline_s: float


@dataclass(frozen=True, slots=True)
class Leave:
    """Cancel everything and exit."""


Effect: TypeAlias = Entered | Redial | Drain | Leave


# -- the core --------------------------------------------------------------------------------------------------------

_S = LifecycleState

TABLE: Final[dict[LifecycleState, dict[type[Event], LifecycleState]]] = {
    _S.STARTING: {Started: _S.JOINING, DrainAsked: _S.DRAINING, LeaveAsked: _S.LEFT},
    _S.JOINING: {
        Joined: _S.SYNCING,
        Paused: _S.PAUSED,
        DrainAsked: _S.DRAINING,
        LeaveAsked: _S.LEFT,
    },
    _S.SYNCING: {
        Synced: _S.SERVING,
        Paused: _S.PAUSED,
        DrainAsked: _S.DRAINING,
        LeaveAsked: _S.LEFT,
    },
    _S.SERVING: {
        FellBehind: _S.SYNCING,
        Paused: _S.PAUSED,  # a helper, which has nothing to drain
        DrainAsked: _S.DRAINING,
        LeaveAsked: _S.LEFT,
    },
    _S.ISOLATED: {
        Joined: _S.SYNCING,
        Paused: _S.PAUSED,
        DrainAsked: _S.DRAINING,
        LeaveAsked: _S.LEFT,
    },
    _S.PAUSED: {Resumed: _S.JOINING, DrainAsked: _S.DRAINING, LeaveAsked: _S.LEFT},
    _S.DRAINING: {Drained: _S.LEFT, LeaveAsked: _S.LEFT},
    _S.LEFT: {},
}
"""state -> event -> next state. Isolation follows from a timeout instead; see `_count_peers`."""

MAY_BE_ISOLATED: Final = frozenset({_S.JOINING, _S.SYNCING, _S.SERVING})


@dataclass(frozen=True, slots=True)
class LifecycleSnapshot:
    """What `status` shows."""

    state: LifecycleState
    reason: str
    since_s: float
    """On the clock of the events."""
    peers: int


class Lifecycle:
    """One node's lifecycle state machine.

    Args:
      now_s: when the process started, on the clock of all later events.
      isolated_after_s: seconds without any peer after which the node is isolated.
      first: this node starts a new swarm, so having no peer is normal until it has had one.
    """

    def __init__(self, now_s: float, *, isolated_after_s: float, first: bool = False) -> None:
        self._state = LifecycleState.STARTING
        self._reason = "setting up identity and sockets"
        self._since_s = now_s
        self._isolated_after_s = isolated_after_s
        self._lonely_since_s = now_s
        self._redialled_s = now_s
        self._first = first
        self._peers = 0
        self._joined: Joined | None = None
        self._synced: Synced | None = None

    @property
    def snapshot(self) -> LifecycleSnapshot:
        return LifecycleSnapshot(self._state, self._reason, self._since_s, self._peers)

    @property
    def alone_since_s(self) -> float | None:
        """Since when the node has had no peer, on the clock of the events; None if it has one."""
        return None if self._peers else self._lonely_since_s

    def handle(self, event: Event) -> list[Effect]:
        """Handle one event, and return its effects. Raises LocalProtocolError if time runs backwards."""
        if event.now_s < self._since_s:
            raise LocalProtocolError(f"life at {self._since_s} was told of {event.now_s}")
        match event:
            case Started(now_s):
                self._lonely_since_s = now_s
                return self._step(event, "looking for peers")
            case Joined(now_s, reason):
                self._joined = event
                effects = self._step(event, reason)
                # We still hold our state, so do not wait for a second Synced.
                if self._synced and self._state is LifecycleState.SYNCING:
                    effects += self._step(Synced(now_s, self._synced.reason), self._synced.reason)
                return effects
            case Synced(_, reason):
                self._synced = event
                return self._step(event, reason)
            case FellBehind(_, reason):
                self._synced = None
                return self._step(event, reason)
            case PeersCounted():
                return self._count_peers(event)
            case Paused(_, reason):
                return self._step(event, reason)
            case Resumed(now_s, reason):
                if self._state is LifecycleState.PAUSED:  # also sent repeatedly when not paused
                    self._lonely_since_s = now_s
                effects = self._step(event, reason)
                if effects and self._joined is not None:
                    effects += self.handle(Joined(now_s, reason))
                return effects
            case DrainAsked(_, reason, deadline_s):
                return self._step(event, reason, Drain(deadline_s))
            case Drained():
                return self._step(event, "draining has ended", Leave())
            case LeaveAsked(_, reason):
                return self._step(event, reason, Leave())
            case _:
                assert_never(event)

    def _step(self, event: Event, reason: str, effect: Effect | None = None) -> list[Effect]:
        target = TABLE[self._state].get(type(event))
        if target is None:
            return []
        return self._enter(target, event.now_s, reason, effect)

    def _enter(
        self, state: LifecycleState, now_s: float, reason: str, effect: Effect | None
    ) -> list[Effect]:
        self._state = state
        self._reason = reason
        self._since_s = now_s
        return [Entered(state, reason)] + ([effect] if effect else [])

    def _count_peers(self, event: PeersCounted) -> list[Effect]:
        if event.count < 0:
            raise LocalProtocolError(f"a node cannot have {event.count} peers")
        if event.count or self._peers:
            # The isolation timer starts at the first count of zero after the last peer is lost.
            self._lonely_since_s = event.now_s
        self._peers = event.count
        if event.count:
            self._first = False
            return []
        lonely_s = event.now_s - self._lonely_since_s
        if self._first or lonely_s < self._isolated_after_s:
            return []
        if self._state is LifecycleState.PAUSED:
            return self._redial_if_due(event.now_s)
        if self._state not in MAY_BE_ISOLATED:
            return []
        if event.others_left and self._state is not LifecycleState.JOINING:
            return self._redial_if_due(event.now_s)
        reason = f"no peer for at least {lonely_s:.0f} s"  # shown for as long as the state lasts
        return self._enter(LifecycleState.ISOLATED, event.now_s, reason, Redial())

    def _redial_if_due(self, now_s: float) -> list[Effect]:
        """Being alone is no fault here, but a member that returns may be unable to dial this node."""
        if now_s < self._redialled_s + self._isolated_after_s:
            return []
        self._redialled_s = now_s
        return [Redial()]
