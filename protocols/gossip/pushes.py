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
class ModelProgress:
    """Our model's training progress, as reported in pushes and offers."""

    epoch: int
    sequence: int
    """The newest snapshot's number, which keeps increasing across epochs."""
    trained: int
    averages: int


@dataclass(frozen=True, slots=True)
class _Call:
    peer: PeerID
    part: int
    batches: int
    """Those of this process that the pushed snapshot includes."""


class Pushes:
    """Tracks in-flight and pending pushes. For `link_share`, see `GossipSpec`."""

    def __init__(
        self, neighbourhood: Neighbourhood, layout: ModelLayout, link_share: float = 0.0
    ) -> None:
        self._link_share = link_share
        self._neighbourhood = neighbourhood
        self._layout = layout
        self._calls: dict[int, _Call] = {}
        self._called: dict[PeerID, float] = {}
        """When each push in flight began, including those to former neighbours."""
        self._rests_until_s: dict[PeerID, float] = {}
        """When the last push to a neighbour will have taken only `link_share` of the time."""
        self._next_call = 0
        self._batches = 0
        self._snapshot_batches = 0
        self._taken_batches = [0] * len(layout.part_elements)
        """For each part, the most batches in a push that a neighbour has taken."""

    @property
    def unshared_batches(self) -> int:
        return self._batches - min(self._taken_batches)

    @property
    def on_the_way(self) -> int:
        return len(self._calls)

    @property
    def wake_at_s(self) -> float:
        """When the next pending push may be sent; in the past if one is due."""
        return min((neighbour.not_before_s for _, neighbour in self._owed()), default=math.inf)

    def has_room(self, now_s: float) -> bool:
        """Tell whether the link is ready for a new snapshot.

        Half of the neighbours are enough, so that a slow one does not set the interval.
        """
        if not self._link_share:
            return True
        ready = [
            peer not in self._called and now_s >= self._rests_until_s.get(peer, now_s)
            for peer, neighbour in self._neighbourhood.current.items()
            if not neighbour.finished
        ]
        return 2 * sum(ready) >= len(ready)

    def batch_done(self) -> None:
        self._batches += 1

    def owe_all(self) -> None:
        """Note that there is a new snapshot."""
        self._snapshot_batches = self._batches
        for neighbour in self._neighbourhood.current.values():
            neighbour.owed = not neighbour.finished

    def due(self, now_s: float, status: ModelProgress) -> list[PushModel]:
        """Send the newest snapshot to the neighbours with a pending push."""
        pushes = [
            self._push(peer, neighbour, status)
            for peer, neighbour in self._owed()
            if now_s >= neighbour.not_before_s
        ]
        self._called |= {push.peer: now_s for push in pushes}
        return pushes

    def answered(self, now_s: float, call: int, answer: PushAnswer) -> bool:
        """Record a reply. Return whether it belongs to a push in flight."""
        ended = self._end(now_s, call)
        if ended is None:
            return False
        peer = ended.peer
        if answer.verdict == "taken":
            self._taken_batches[ended.part] = max(self._taken_batches[ended.part], ended.batches)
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
        ended = self._end(now_s, call)
        if ended is None:
            return False
        if busy:
            self._neighbourhood.heard(now_s, ended.peer)
        else:
            self._neighbourhood.failed(now_s, ended.peer)
        return True

    def _owed(self) -> list[tuple[PeerID, Neighbour]]:
        return [
            (peer, neighbour)
            for peer, neighbour in self._neighbourhood.current.items()
            if neighbour.owed and peer not in self._called
        ]

    def _push(self, peer: PeerID, neighbour: Neighbour, status: ModelProgress) -> PushModel:
        call = self._next_call
        self._next_call += 1
        neighbour.owed = False
        parts = len(self._layout.part_elements)
        part = neighbour.part % parts
        neighbour.part = (part + 1) % parts
        self._calls[call] = _Call(peer, part, self._snapshot_batches)
        push = Push(
            epoch=status.epoch,
            sequence=status.sequence,
            part=part,
            layout=self._layout.digest,
            trained=status.trained,
            averages=status.averages,
        )
        return PushModel(call, peer, push)

    def _end(self, now_s: float, call: int) -> _Call | None:
        ended = self._calls.pop(call, None)
        if ended is None:
            return None
        peer = ended.peer
        began_s = self._called.pop(peer, now_s)
        if self._link_share:
            self._rests_until_s = {p: s for p, s in self._rests_until_s.items() if s > now_s}
            self._rests_until_s[peer] = began_s + (now_s - began_s) / self._link_share
        return ended
