"""How a peer gets its first model: from a neighbour, or by independent initialization if it is early.

Variance correction lets independent initializations average well, so they are also the fallback when
no neighbour can supply a model. A fetched model is refused if it does worse on a local batch than our
untrained one. At the cost of one batch, that catches zeroed, random and sign-flipped models.

| state | action |
|---|---|
| looking | no contacts yet: wait `CONTACTS_WAIT_S` for the first neighbour, then start independently |
| asking | up to `ASKED_MAX` neighbours report how often their model was averaged |
| fetching | one with enough averages or batches sends its model; one that fails is not asked again |
| done | |
"""

from __future__ import annotations

import math
import random
import statistics
from collections.abc import Collection
from typing import Final

from murmura.protocols.gossip.catching_up import LEAD_MIN
from murmura.protocols.gossip.events import (
    AdoptModel,
    AskOffer,
    DropModel,
    FetchModel,
    GossipEffect,
    ModelFetched,
)
from murmura.protocols.gossip.messages import Digest, ModelOffer
from murmura.protocols.ids import PeerID

ASKED_MAX: Final = 3
ROUNDS_MAX: Final = 3
"""Times that neighbours are asked before starting independently."""
CONTACTS_WAIT_S: Final = 15.0
ANSWERS_WAIT_S: Final = 10.0
_BATCHES_PER_AVERAGE: Final = 8
"""A peer that trains alone never averages, so this many of its batches count as an average."""
_HASHED_PER_S: Final = 2.5e6
"""Parameters that a slow neighbour copies and hashes for its offer."""


def offer_wait_s(parameters: int) -> float:
    return ANSWERS_WAIT_S + parameters // _HASHED_PER_S


class Joiner:
    """Obtains a first model. Ends with `done`; `independent` tells how.

    Args:
      averages_wanted: adopt a neighbour's model once it has been averaged this many times.
      insist: require a trained model, because our own repeatedly became non-finite.
      trained_min: only a model with this many batches will do.
      lag_max: avoid a model that is further behind the batch count that we are going to assume.
    """

    def __init__(
        self,
        now_s: float,
        *,
        layout: Digest,
        averages_wanted: int,
        rng: random.Random,
        insist: bool = False,
        parameters: int = 0,
        trained_min: int = 0,
        lag_max: float = math.inf,
    ) -> None:
        self._lag_max = lag_max
        self._trained_min = trained_min
        self._wait_s = offer_wait_s(parameters)
        self._layout = layout
        self._averages_wanted = 0 if insist or trained_min else averages_wanted
        self._rng = rng
        self._asked: set[PeerID] = set()
        """Every peer asked so far. One that failed is not asked again."""
        self._waiting: set[PeerID] = set()
        self._offers: dict[PeerID, ModelOffer] = {}
        self._fetching: PeerID | None = None
        self._rounds = 0
        self.done = False
        self.independent = False
        self.has_company = False
        """A neighbour has a model, though it may be too young or too different to adopt."""
        self.trained_max = 0
        """The most batches that a neighbour has claimed, even if we could not get or test its model."""
        self.adopted: tuple[PeerID, ModelOffer] | None = None
        """The source and offer of the adopted model."""
        self.wake_at_s = now_s + CONTACTS_WAIT_S

    def tick(self, now_s: float, neighbours: Collection[PeerID]) -> list[GossipEffect]:
        """Ask neighbours, choose an offer, or time out."""
        if self.done or self._fetching is not None:
            return []
        if now_s < self.wake_at_s and (self._waiting or not neighbours):
            return []
        if self._asked or self._offers:
            return self._choose(now_s, neighbours)
        return self._ask(now_s, neighbours)

    def alone(self) -> None:
        """Start independently, because there are no other peers."""
        self.done = self.independent = True
        self.wake_at_s = math.inf

    def answered(
        self, now_s: float, peer: PeerID, offer: ModelOffer, neighbours: Collection[PeerID]
    ) -> list[GossipEffect]:
        """Take a neighbour's offer."""
        if self.done or peer not in self._waiting:
            return []
        self._waiting.discard(peer)
        self._offers[peer] = offer
        self.trained_max = max(self.trained_max, offer.trained)
        return self.tick(now_s, neighbours)

    def failed(
        self, now_s: float, peer: PeerID, neighbours: Collection[PeerID]
    ) -> list[GossipEffect]:
        """A neighbour did not answer, or its model did not come or is not what it signed."""
        self._waiting.discard(peer)
        self._offers.pop(peer, None)
        if self._fetching == peer:
            self._fetching = None
        return self.tick(now_s, neighbours)

    def fetched(self, event: ModelFetched, neighbours: Collection[PeerID]) -> list[GossipEffect]:
        """Adopt a neighbour's model, unless it is worse than an untrained one."""
        if self.done or self._fetching != event.peer:
            return [DropModel(event.handle)]
        self.has_company = True
        if not event.finite or not event.loss <= event.own_loss:
            return [
                DropModel(event.handle),
                *self.failed(event.now_s, event.peer, neighbours),
            ]
        self.adopted = event.peer, self._offers[event.peer]
        self.done = True
        self.wake_at_s = math.inf
        return [AdoptModel(event.handle, self.trained)]

    @property
    def trained(self) -> int:
        """The batch count to assume for the adopted model: the lower median of all offers, so that one
        Byzantine peer among several cannot end our training before it starts.
        """
        claims = [offer.trained for offer in self._offers.values() if offer.root or offer.trained]
        return max(self._trained_min, statistics.median_low(claims or [0]))

    def _ask(self, now_s: float, neighbours: Collection[PeerID]) -> list[GossipEffect]:
        fresh = sorted(set(neighbours) - self._asked)
        if not fresh or self._rounds >= ROUNDS_MAX:
            self.alone()
            return []
        self._rounds += 1
        chosen = self._rng.sample(fresh, min(ASKED_MAX, len(fresh)))
        self._asked.update(chosen)
        self._waiting.update(chosen)
        self.wake_at_s = now_s + self._wait_s
        return [AskOffer(peer) for peer in chosen]

    def _choose(self, now_s: float, neighbours: Collection[PeerID]) -> list[GossipEffect]:
        """Fetch one of the eligible models, chosen at random because the counts are unverified."""
        self._waiting.clear()
        trained_alone = max(LEAD_MIN, _BATCHES_PER_AVERAGE * self._averages_wanted)
        good = sorted(
            peer
            for peer, offer in self._offers.items()
            if offer.root
            and offer.layout == self._layout
            and offer.trained >= self._trained_min
            and (offer.averages >= self._averages_wanted or offer.trained > trained_alone)
        )
        if good:
            current = [p for p in good if self._offers[p].trained >= self.trained - self._lag_max]
            self._fetching = self._rng.choice(current or good)
            self.wake_at_s = math.inf  # the shell's deadline bounds it
            return [FetchModel(self._fetching, self._offers[self._fetching])]
        if self._offers:  # they respond, but are as untrained as we are
            self.has_company |= any(offer.root for offer in self._offers.values())
            self.alone()
            return []
        return self._ask(now_s, neighbours)
