"""The interface of all cores, and the events and effects that they share.

A core is a sans-I/O state machine: it takes a timestamped event and returns effects. It has no clock,
I/O or tensors, and uses the `random.Random` it was given. `swarm.runtime.driver` runs cores on the real
network, and the simulator runs the same cores on a fake one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol, TypeVar

from murmura.protocols.ids import PeerID

EventT = TypeVar("EventT", contravariant=True)
EffectT = TypeVar("EffectT", covariant=True)


class Core(Protocol[EventT, EffectT]):
    """A state machine whose driver supplies the time."""

    @property
    def wake_at_s(self) -> float:
        """When the next Tick is due; infinity if only external events can change anything."""
        ...

    def start(self, now_s: float) -> Sequence[EffectT]:
        """Return the initial effects. Called once, before any event."""
        ...

    def handle(self, event: EventT) -> Sequence[EffectT]:
        """Handle one event, and return its effects in execution order."""
        ...


# --- events ---


@dataclass(frozen=True, slots=True)
class Tick:
    """Time passed: due at `wake_at_s`, harmless at any other time."""

    now_s: float


@dataclass(frozen=True, slots=True)
class Received:
    """A message arrived from an authenticated peer."""

    now_s: float
    peer: PeerID
    message: Any


@dataclass(frozen=True, slots=True)
class PeerDown:
    """The transport lost this peer and could not reach it again."""

    now_s: float
    peer: PeerID


@dataclass(frozen=True, slots=True)
class ContactsFound:
    """A DHT lookup returned peers that may take part."""

    now_s: float
    peers: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class DrainWanted:
    """Leave at the next boundary."""

    now_s: float


@dataclass(frozen=True, slots=True)
class Trained:
    """The requested batch is done. It is finite only if its loss, gradient and updated model all are."""

    now_s: float
    finite: bool
    loss: float | None = field(default=math.nan, kw_only=True, compare=False)
    """NaN if it is unknown, and None if the batch had no samples."""
    cancelled: bool = field(default=False, kw_only=True)
    """A script left before it trained the batch, so this is neither a step nor a failure."""


# --- effects ---


@dataclass(frozen=True, slots=True)
class Send:
    """Cast a message to a peer. The driver also delivers messages addressed to ourselves."""

    peer: PeerID
    message: Any


@dataclass(frozen=True, slots=True)
class Blame:
    """A peer broke the protocol in a way that only the core can see."""

    peer: PeerID
    reason: str


@dataclass(frozen=True, slots=True)
class LookForContacts:
    """Query the DHT soon, because more peers are needed."""


@dataclass(frozen=True, slots=True)
class Left:
    """Nothing is in flight any more, so this peer can exit."""
