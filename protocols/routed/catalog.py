"""Which experts a node holds, and which it should fetch from whom. No clock and no I/O.

- A node holds the newest card that it can back: a withdrawal at once, an expert once its file is
  stored. An update that nobody can deliver therefore leaves the earlier version in use.
- Members forward each other's cards, so an expert or a withdrawal outlives its author's presence.
- The expert of an excluded author is set aside until the exclusion ends, unless the owner has banned
  that author. Its withdrawals still count, so that lifting an exclusion revives nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.routed.card import WITHDRAWALS_MAX, Card, Listing
from murmura.protocols.routed.versions import automatic_version, decided_version
from murmura.protocols.wire.ports import VerifySignature

_MEMBERS_MAX: Final = 256


class Catalog:
    """One node's cards, and the last listing of each member.

    Args:
      experts_max: the most experts of other authors.
      excludes: whether a peer is banned, or is not on the allowlist.
      is_expelled: whether the run's owner has banned a peer.
    """

    def __init__(
        self,
        run: RunID,
        me: PeerID,
        verify: VerifySignature,
        *,
        experts_max: int,
        excludes: Callable[[PeerID], bool],
        is_expelled: Callable[[PeerID], bool] = lambda peer: False,
        cards: Iterable[Card] = (),
        aside: Iterable[Card] = (),
    ) -> None:
        self._run = run
        self._me = me
        self._verify = verify
        self._experts_max = experts_max
        self._excludes = excludes
        self._is_expelled = is_expelled
        self._cards = {card.author: card for card in cards}
        self._aside = {card.author: card for card in aside}
        self._lost_version = 0
        self._listed: dict[PeerID, dict[PeerID, Card]] = {}
        self._rejected: dict[PeerID, Card] = {}

    @property
    def listing(self) -> Listing:
        return Listing(tuple(card for _, card in sorted(self._cards.items())))

    @property
    def aside(self) -> tuple[Card, ...]:
        """The experts whose files are kept, but neither listed nor used."""
        return tuple(self._aside.values())

    @property
    def digest(self) -> bytes:
        """Equal on members that hold the same cards."""
        return self.listing.digest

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

    def next_version(self, unix_s: float, *, is_decision: bool = False) -> int:
        """Return the version of this node's next card. A decision is the operator's."""
        last = max(self._lost_version, self.own.version if self.own else 0)
        if not is_decision:
            return automatic_version(last, unix_s)
        listed = (cards[self._me].version for cards in self._listed.values() if self._me in cards)
        return decided_version(max(last, max(listed, default=0)), unix_s)

    def hear_untrusted(self, peer: PeerID, listing: Listing) -> None:
        """Note what a member holds, and apply its withdrawals. Raises RemoteProtocolError."""
        cards = {card.author: card for card in listing.cards}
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
                has_file = not card.is_withdrawal and card != self._rejected.get(author)
                if has_file and self._accepts(card):
                    found.setdefault(card, []).append(peer)
        return found

    def add(self, card: Card) -> bool:
        """Hold a withdrawal, or an expert whose file is stored. False if it is no longer wanted."""
        if accepted := self._accepts(card):
            self._cards[card.author] = card
            self._aside.pop(card.author, None)
        return accepted

    def reject(self, card: Card) -> None:
        """Its file is invalid, so it is not fetched again."""
        self._rejected[card.author] = card
        if len(self._rejected) > _MEMBERS_MAX:
            del self._rejected[next(iter(self._rejected))]

    def lose(self, card: Card) -> None:
        """Its file is missing or damaged, so it is fetched again."""
        if self._cards.get(card.author) == card:
            del self._cards[card.author]
            if card.author == self._me:
                self._lost_version = max(self._lost_version, card.version)

    def drop_excluded(self) -> None:
        """Set the experts of excluded authors aside, and take back those of readmitted ones."""
        for author, card in list(self._cards.items()):
            if self._excludes(author) and not card.is_withdrawal:
                self._aside[author] = self._cards.pop(author)
        for author, card in list(self._aside.items()):
            if self._is_expelled(author):
                del self._aside[author]
            elif not self._excludes(author) and self._has_room(card):
                self._cards[author] = self._aside.pop(author)
        while len(self._aside) > self._experts_max:
            del self._aside[next(iter(self._aside))]

    def _accepts(self, card: Card) -> bool:
        if self._excludes(card.author) and not card.is_withdrawal:
            return False
        if card.author == self._me and card.version < self._lost_version:
            return False
        known = self._cards.get(card.author) or self._aside.get(card.author)
        return card.replaces(known) and self._has_room(card)

    def _has_room(self, card: Card) -> bool:
        held = self._cards.get(card.author)
        if card.author == self._me or (held is not None and not held.is_withdrawal):
            return True
        others = [other for author, other in self._cards.items() if author != self._me]
        experts = sum(not other.is_withdrawal for other in others)
        if not card.is_withdrawal and experts >= self._experts_max:
            return False
        # Withdrawals of unknown authors cost nothing to make, so they leave room for experts.
        is_unknown = card.is_withdrawal and card.author not in self._aside
        room = WITHDRAWALS_MAX + (0 if is_unknown else self._experts_max)
        return held is not None or len(others) < room
