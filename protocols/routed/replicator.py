"""The core that replicates a `Catalog`: when to store it, whom to call, and what to fetch.

Rules:
  - Each member announces the digest of its cards in the DHT. Two members exchange their listings
    whenever the digest of either has changed.
  - A change is written to disk before it is spread. If that fails, withdrawals and this member's
    own card spread anyway.
  - A member that does not answer is forgotten, so it counts neither as a donor nor as a copy.
  - An expert whose file is lost is no longer listed, and is fetched again.

Events only change what is known. A review then derives the work from it, once for a burst of events.

Invariant: a member lists another author's expert only after storing its file and its card. An
author takes such a listing as a copy, and may then leave for good, so it must survive a crash. A
card enters the catalog only once its file is stored (`Backed`), and the listing that is sent
(`confirmed`) omits it until `ListsStored` includes it. Withdrawals and the member's own card are
exempt, because no author relies on them as a copy of its expert.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterable, Mapping
from typing import Final, assert_never

from murmura.protocols.core import Blame, ContactsFound, LookForContacts, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.routed.attempts import Attempts
from murmura.protocols.routed.card import Listing
from murmura.protocols.routed.catalog import Catalog
from murmura.protocols.routed.events import (
    Announce,
    Backed,
    Called,
    CheckFiles,
    DigestsFound,
    Effect,
    Event,
    Exchange,
    Exchanged,
    Fetch,
    FetchEnded,
    FilesChecked,
    Held,
    ListsFailed,
    ListsStored,
    Rejected,
    StoreLists,
)

CALLS_MAX: Final = 8
DOWNLOADS_MAX: Final = 4
CHECK_FILES_S: Final = 30.0
REVIEW_S: Final = 0.5
"""The longest time between reviews. No event tells of bans, or of room on the disk."""
_REVIEW_MIN_S: Final = 0.1
"""A review reads every member's listing, so members must not cause one with each call."""


class Replicator:
    """One member's side of replication. Its first event is `FilesChecked`, which starts its timers.

    Args:
      catalog: with the cards that are on disk.
      fetches: False if the shell cannot check an expert's file.
    """

    def __init__(self, catalog: Catalog, rng: random.Random, *, fetches: bool = True) -> None:
        self.catalog = catalog
        self._rng = rng
        self._fetches = fetches
        self.stored = catalog.listing
        self._stored_aside = catalog.aside
        catalog.drop_excluded()
        self._is_storing = False
        self._list_problem = ""
        self._fetch_problem = ""
        self._digest = b""
        self._announced: Mapping[PeerID, bytes] = {}
        self._exchanged: dict[PeerID, tuple[bytes, bytes]] = {}
        """Their announcement and our digest when the last exchange began, unless it has failed."""
        self._calls = Attempts[PeerID](CALLS_MAX)
        self._downloads = Attempts[str](DOWNLOADS_MAX)
        self._reviewed_s = -math.inf
        self._review_at_s = math.inf
        self._check_at_s = math.inf

    # --- what the shell reads ---

    @property
    def wake_at_s(self) -> float:
        return min(self._check_at_s, math.inf if self._is_storing else self._review_at_s)

    @property
    def problem(self) -> str:
        """Why experts cannot be stored."""
        return self._list_problem or self._fetch_problem

    @property
    def must_store(self) -> bool:
        current = self.catalog.listing, self.catalog.aside
        return bool(self._list_problem) or current != (self.stored, self._stored_aside)

    @property
    def has_stored_own(self) -> bool:
        """Whether this member's newest card, if it has one, is on disk."""
        return self.catalog.own is None or self.catalog.own in self.stored.cards

    @property
    def confirmed(self) -> Listing:
        """An author may leave once a member lists its expert, so that card must be on disk."""
        safe = {*self.stored.cards, self.catalog.own}
        cards = self.catalog.listing.cards
        return Listing(tuple(card for card in cards if card.is_withdrawal or card in safe))

    # --- events ---

    def handle(self, event: Event) -> list[Effect]:
        """Raises RemoteProtocolError for a forged listing, which changes nothing."""
        effects = self._take(event)
        if not isinstance(event, Tick | ListsFailed):
            self._review_at_s = max(event.now_s, self._reviewed_s + _REVIEW_MIN_S)
        return effects

    def _take(self, event: Event) -> list[Effect]:
        match event:
            case Tick(now_s):
                return [*self._check_files(now_s), *self._review(now_s)]
            case DigestsFound(_, digests):
                self._forget(self._announced.keys() - digests.keys())
                self._announced = digests
            case ContactsFound(_, peers):
                # A member may call and leave before its announcement is seen.
                self._forget(set(self.catalog.members).difference(peers))
            case Called(_, peer, listing):
                self.catalog.hear_untrusted(peer, listing)
                return [] if peer in self._announced else [LookForContacts()]
            case Exchanged():
                self._exchange_ended(event)
            case Backed(_, card):
                return [Held(card)] if self.catalog.add(card) else []
            case Rejected(_, fetch, reason):
                self.catalog.reject(fetch.card)
                # Honest members list only what they have checked.
                return [Blame(peer, reason) for peer in sorted({fetch.card.author, *fetch.donors})]
            case FetchEnded():
                self._fetch_ended(event)
            case ListsStored() | ListsFailed():
                return self._storing_ended(event)
            case FilesChecked(now_s, lost):
                self._check_at_s = now_s + CHECK_FILES_S
                for card in lost:
                    self.catalog.lose(card)
            case _:
                assert_never(event)
        return []

    def _forget(self, peers: Iterable[PeerID]) -> None:
        for peer in peers:
            self.catalog.forget(peer)
            self._exchanged.pop(peer, None)

    def _exchange_ended(self, event: Exchanged) -> None:
        if event.listing is None:
            self._forget([event.peer])
        else:
            self.catalog.hear_untrusted(event.peer, event.listing)
        self._calls.end(event.now_s, event.peer, ok=event.listing is not None)

    def _fetch_ended(self, event: FetchEnded) -> None:
        self._downloads.end(event.now_s, event.card.sha256, ok=event.ok)
        if event.disk_problem or event.card in self.stored.cards:
            self._fetch_problem = event.disk_problem

    def _storing_ended(self, event: ListsStored | ListsFailed) -> list[Effect]:
        """The shell also stores unasked, before it replies to a member or to the operator."""
        if isinstance(event, ListsStored):
            self.stored = event.listing
            self._stored_aside = event.aside
            self._list_problem = ""
        else:
            self._list_problem = event.disk_problem
        if not self._is_storing:
            return []
        self._is_storing = False
        return self._spread(event.now_s)

    # --- what to do ---

    def _check_files(self, now_s: float) -> list[Effect]:
        if now_s < self._check_at_s:
            return []
        self._check_at_s = math.inf
        return [CheckFiles()]

    def _review(self, now_s: float) -> list[Effect]:
        if self._is_storing or now_s < self._review_at_s:
            return []
        self.catalog.drop_excluded()
        self._is_storing = self.must_store
        return [StoreLists()] if self._is_storing else self._spread(now_s)

    def _spread(self, now_s: float) -> list[Effect]:
        self._reviewed_s = now_s
        self._review_at_s = now_s + REVIEW_S
        listing = self.confirmed
        effects: list[Effect] = []
        if (digest := listing.digest) != self._digest:
            self._digest = digest
            effects.append(Announce(digest))
        digests = {peer: (theirs, digest) for peer, theirs in self._announced.items()}
        changed = [peer for peer in digests if self._exchanged.get(peer) != digests[peer]]
        for peer in self._calls.begin(now_s, changed):
            self._exchanged[peer] = digests[peer]
            effects.append(Exchange(peer, listing))
        return [*effects, *self._fetch_wanted(now_s)]

    def _fetch_wanted(self, now_s: float) -> list[Effect]:
        """Cards that name the same file take turns, because they share its path."""
        wanted = self.catalog.wanted() if self._fetches else {}
        if not wanted:
            self._fetch_problem = ""
        effects: list[Effect] = []
        for sha256 in self._downloads.begin(now_s, (card.sha256 for card in wanted)):
            card = self._rng.choice([card for card in wanted if card.sha256 == sha256])
            donors = self._rng.sample(wanted[card], len(wanted[card]))
            effects.append(Fetch(card, tuple(donors)))
        return effects
