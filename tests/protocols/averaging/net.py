"""Averaging cores whose messages a test delivers."""

from __future__ import annotations

import random
from collections import deque
from typing import Any

from murmura.protocols.averaging.averaging import Averaging
from murmura.protocols.averaging.events import MeanReady, RoundWanted, StartExchange
from murmura.protocols.averaging.settings import AveragingSpec
from murmura.protocols.core import ContactsFound, Received, Send, Tick
from murmura.protocols.ids import PeerID

LAYOUT = b"l" * 32
A, B, C = (PeerID(b"peer-%d" % index) for index in range(3))


class Net:
    """Cores that hear each other in the order in which they speak; whatever else they want is kept."""

    def __init__(self, *peers: PeerID, **settings: Any) -> None:
        self.now_s = 0.0
        spec = AveragingSpec(**settings)
        self.cores = {peer: Averaging(peer, spec, rng=random.Random(peer)) for peer in peers}
        self.done: dict[PeerID, list[Any]] = {peer: [] for peer in peers}
        self._events: deque[tuple[PeerID, Any]] = deque()
        for peer, core in self.cores.items():
            self.perform(peer, core.start(0.0))
            self.tell(peer, ContactsFound(0.0, peers))

    def tell(self, peer: PeerID, event: Any) -> None:
        self._events.append((peer, event))
        if len(self._events) > 1:
            return  # told while another is told something
        while self._events:
            peer, event = self._events[0]
            try:
                if peer in self.cores:
                    self.perform(peer, self.cores[peer].handle(event))
            finally:
                self._events.popleft()

    def perform(self, peer: PeerID, effects: list[Any]) -> None:
        for effect in effects:
            if isinstance(effect, Send):
                if effect.peer in self.cores:
                    self.tell(effect.peer, Received(self.now_s, peer, effect.message))
            else:
                self.done[peer].append(effect)

    def want(self, peer: PeerID, version: int = 1, weight: float = 1.0) -> None:
        self.tell(peer, RoundWanted(self.now_s, "model", version, LAYOUT, weight))

    def wait(self, seconds: float) -> None:
        for _ in range(round(seconds * 10)):
            self.now_s += 0.1
            for peer in list(self.cores):
                self.tell(peer, Tick(self.now_s))

    def last(self, peer: PeerID, kind: type) -> Any:
        return next(effect for effect in reversed(self.done[peer]) if isinstance(effect, kind))

    def deliver(self, peer: PeerID, digest: bytes = b"d") -> None:
        """Finish the exchange that a peer began last."""
        start = self.last(peer, StartExchange)
        digests = (digest * 32,) * len(start.members)
        self.tell(peer, MeanReady(self.now_s, start.round_id, start.exchange, digests))

    def begun(self) -> bytes:
        """Have all want a round, and let it begin."""
        for peer in self.cores:
            self.want(peer)
        self.wait(0.2)
        round_id: bytes = self.last(next(iter(self.cores)), StartExchange).round_id
        return round_id
