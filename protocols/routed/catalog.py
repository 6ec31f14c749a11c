"""Which experts a node holds, and which it should fetch from whom. No clock and no I/O.

- A node holds the newest card that it can back: a withdrawal at once, an expert once its file is
  stored. An update that nobody can deliver therefore leaves the earlier version in use.
- Members forward each other's cards, so an expert or a withdrawal outlives its author's presence.
- The cards of an excluded author are dropped, and ignored from then on.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection, Iterable
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.ports import VerifySignature
from murmura.protocols.routed.card import WITHDRAWALS_MAX, Card, Listing

_MEMBERS_MAX: Final = 256


class Catalog:
    """One node's cards, and the last listing of each member.

    Args:
      experts_max: the most experts of other authors.
      excludes: whether a peer is banned, or is not on the allowlist.
    """

    def __init__(
        self,
        run: RunID,
        me: PeerID,
        verify: VerifySignature,
        *,
        experts_max: int,
        excludes: Callable[[PeerID], bool],
        cards: Iterable[Card] = (),
    ) -> None:
        self._run, self._me, self._verify = run, me, verify
        self._experts_max = experts_max
        self._excludes = excludes
        self._cards = {card.author: card for card in cards}
        self._listed: dict[PeerID, dict[PeerID, Card]] = {}
        self._rejected: dict[PeerID, Card] = {}

    @property
    def listing(self) -> Listing:
        return Listing(tuple(card for _, card in sorted(self._cards.items())))

    @property
    def digest(self) -> bytes:
        """Equal on members that hold the same cards."""
        return hashlib.sha256(b"".join(card.signature for card in self.listing.cards)).digest()

    @property
    def own(self) -> Card | None:
        return self._cards.get(self._me)

    @property
    def members(self) -> Collection[PeerID]:
        """The peers that have sent a listing, and have not been forgotten since."""
        return self._listed.keys()

    @property
    def copies(self) -> int:
        """The members that hold this node's own card."""
        held = (cards.get(self._me) for cards in self._listed.values())
        return sum(card is not None and card == self.own for card in held)

    def next_version(self, unix_s: float) -> int:
        """Follows the clock, so that it also exceeds the cards that a lost disk has held."""
        return max(int(unix_s * 1000), self.own.version + 1 if self.own else 0)

    def hear_untrusted(self, peer: PeerID, listing: Listing) -> None:
        """Note what a member holds, and apply its withdrawals. Raises RemoteProtocolError."""
        cards = {card.author: card for card in listing.cards if not self._excludes(card.author)}
        before = self._listed.get(peer, {})
        for author, card in cards.items():
            is_known = card in (self._cards.get(author), before.get(author))
            if not is_known and not card.is_signed(self._run, self._verify):
                raise RemoteProtocolError("listed an expert that its author has not signed", peer)
        self.forget(peer)
        self._listed[peer] = cards
        if len(self._listed) > _MEMBERS_MAX:
            self.forget(next(iter(self._listed)))
        for card in cards.values():
            if card.is_withdrawal:
                self.add(card)

    def forget(self, peer: PeerID) -> None:
        """A member has left, or does not answer."""
        self._listed.pop(peer, None)

    def wanted(self) -> dict[Card, list[PeerID]]:
        """Return the experts to fetch, each with the members that hold it."""
        found: dict[Card, list[PeerID]] = {}
        for peer, cards in self._listed.items():
            for author, card in cards.items():
                if card != self._rejected.get(author) and self._accepts(card):
                    found.setdefault(card, []).append(peer)
        return found

    def add(self, card: Card) -> bool:
        """Hold a withdrawal, or an expert whose file is stored. False if it is no longer wanted."""
        if accepted := self._accepts(card):
            self._cards[card.author] = card
        return accepted

    def reject(self, card: Card) -> None:
        """Its file is invalid, so it is not fetched again."""
        self._rejected[card.author] = card
        if len(self._rejected) > _MEMBERS_MAX:
            del self._rejected[next(iter(self._rejected))]

    def drop_excluded(self) -> None:
        self._cards = {a: card for a, card in self._cards.items() if not self._excludes(a)}

    def _accepts(self, card: Card) -> bool:
        held = self._cards.get(card.author)
        if not card.replaces(held) or self._excludes(card.author):
            return False
        if card.author == self._me or (held is not None and not held.is_withdrawal):
            return True
        others = [other for author, other in self._cards.items() if author != self._me]
        experts = sum(not other.is_withdrawal for other in others)
        if not card.is_withdrawal and experts >= self._experts_max:
            return False
        # Withdrawals of unknown authors cost nothing to make, so they leave room for experts.
        room = WITHDRAWALS_MAX + (0 if card.is_withdrawal else self._experts_max)
        return held is not None or len(others) < room
