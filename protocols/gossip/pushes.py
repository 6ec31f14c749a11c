"""Outgoing pushes: per neighbour, one in flight and one pending, which sends the newest snapshot.

A slow neighbour thus gets fewer models, needs no queue and blocks no other peer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from murmura.protocols.gossip.events import PushModel
from murmura.protocols.gossip.messages import Push, PushAnswer
from murmura.protocols.gossip.neighbourhood import Neighbour, Neighbourhood
from murmura.protocols.ids import PeerID


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelLayout:
    """What a model must look like, without its tensors."""

    digest: bytes
    """32 bytes: hash of names, shapes and dtypes, and of the split into parts."""
    part_elements: tuple[int, ...]
    """Elements per part. There are `GossipSpec.parts` parts, or fewer if the model has fewer tensors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerStatus:
    """Our model's training progress, as reported in pushes and offers."""

    epoch: int
    sequence: int
    """The newest snapshot's number, which keeps increasing across epochs."""
    trained: int
    averages: int


class Pushes:
    """Tracks in-flight and pending pushes."""

    def __init__(self, neighbourhood: Neighbourhood, layout: ModelLayout) -> None:
        self._neighbourhood = neighbourhood
        self._layout = layout
        self._calls: dict[int, PeerID] = {}
        self._called: set[PeerID] = set()
        """Peers with a push in flight, including former neighbours."""
        self._next_call = 0

    @property
    def on_the_way(self) -> int:
        return len(self._calls)

    @property
    def wake_at_s(self) -> float:
        """When the next pending push may be sent; in the past if one is due."""
        return min((neighbour.not_before_s for _, neighbour in self._owed()), default=math.inf)

    def owe_all(self) -> None:
        """Note that there is a new snapshot."""
        for neighbour in self._neighbourhood.current.values():
            neighbour.owed = not neighbour.finished

    def due(self, now_s: float, status: PeerStatus) -> list[PushModel]:
        """Send the newest snapshot to the neighbours with a pending push."""
        return [
            self._push(peer, neighbour, status)
            for peer, neighbour in self._owed()
            if now_s >= neighbour.not_before_s
        ]

    def answered(self, now_s: float, call: int, answer: PushAnswer) -> bool:
        """Record a reply. Return whether it belongs to a push in flight."""
        peer = self._end(call)
        if peer is None:
            return False
        if answer.verdict == "draining":
            self._neighbourhood.gone(now_s, peer)
        else:
            self._neighbourhood.heard(now_s, peer)
        neighbour = self._neighbourhood.current.get(peer)
        if neighbour is not None:
            neighbour.sent += answer.verdict == "taken"
            neighbour.finished = answer.verdict == "finished"
            neighbour.catching_up.knows_us = answer.verdict != "unknown"
            if answer.verdict in ("unknown", "no-neighbour", "too-often"):
                self._neighbourhood.refused(now_s, peer)
        return True

    def failed(self, now_s: float, call: int, *, busy: bool) -> bool:
        """Record a failure. Return whether it belongs to a push in flight."""
        peer = self._end(call)
        if peer is None:
            return False
        if busy:
            self._neighbourhood.heard(now_s, peer)
        else:
            self._neighbourhood.failed(now_s, peer)
        return True

    def _owed(self) -> list[tuple[PeerID, Neighbour]]:
        return [
            (peer, neighbour)
            for peer, neighbour in self._neighbourhood.current.items()
            if neighbour.owed and peer not in self._called
        ]

    def _push(self, peer: PeerID, neighbour: Neighbour, status: PeerStatus) -> PushModel:
        call = self._next_call
        self._next_call += 1
        self._calls[call] = peer
        self._called.add(peer)
        neighbour.owed = False
        parts = len(self._layout.part_elements)
        part = neighbour.part % parts
        neighbour.part = (part + 1) % parts
        push = Push(
            epoch=status.epoch,
            sequence=status.sequence,
            part=part,
            layout=self._layout.digest,
            trained=status.trained,
            averages=status.averages,
        )
        return PushModel(call, peer, push)

    def _end(self, call: int) -> PeerID | None:
        peer = self._calls.pop(call, None)
        if peer is not None:
            self._called.discard(peer)
        return peer
