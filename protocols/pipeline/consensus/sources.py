"""Which peers a node accepts records from, and when it believes that it is behind.

Rules:
  - A member accepts records only from members. Any peer may claim that newer ones exist, which costs one query.
  - A member gives up its place if it is too far behind to catch up. One peer's claim is not enough for that if others
    could confirm it, while a quorum follows this member, or while its leader knows of nothing newer.
"""

from __future__ import annotations

import math
import random
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.consensus.announcements import Announcer
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.members.failure_detector import FailureDetector
from murmura.protocols.pipeline.view import View

_CONTACTS_MAX: Final = 256
_FEW_MEMBERS: Final = 3
_BEHIND_SILENCES: Final = 4
"""A member rejoins if it cannot get its missing records for this long, in `silence_s`."""


class Sources:
    """One peer's sources of records. Each query passes in the current view."""

    def __init__(
        self,
        me: PeerID,
        settings: LedgerSettings,
        detector: FailureDetector,
        rng: random.Random,
        *,
        now_s: float,
    ) -> None:
        self.me = me
        self.settings = settings
        self.announcer = Announcer(settings.silence_s / 2)
        self.contacts: tuple[PeerID, ...] = ()
        """The peers listed in the DHT."""
        self.pointed_to: PeerID | None = None
        """The leader, according to a contact of this non-member."""
        self.claimants: set[PeerID] = set()
        """The peers that claim to know missing records. `behind_since_s` is the time of the first claim."""
        self.behind_since_s = -math.inf
        self._followed_s: dict[PeerID, float] = {}
        """While there are claimants: when each member last reported to this leader without knowing a later record."""
        self._detector = detector
        self._rng = rng
        self._asked_around_s = now_s
        self._next = 0

    def found(self, contacts: tuple[PeerID, ...]) -> None:
        """Replace the contacts with the peers now listed in the DHT."""
        self.contacts = contacts[:_CONTACTS_MAX]

    def is_contact(self, peer: PeerID) -> bool:
        return peer in self.contacts or peer in self.announcer.spreaders

    def next_contact(self) -> PeerID | None:
        """Return the next contact for a non-member to query."""
        contacts = dict.fromkeys((*self.announcer.spreaders, *self.contacts))
        contacts.pop(self.me, None)
        if not contacts:
            return None
        self._next = (self._next + 1) % len(contacts)
        return list(contacts)[self._next]

    def may_ask_around(self, now_s: float) -> bool:
        """Return whether other peers may be queried for records now. This is true at most once per heartbeat."""
        if now_s < self._asked_around_s + self.settings.heartbeat_s:
            return False
        self._asked_around_s = now_s
        return True

    # --- members only ---

    def whom_to_ask(
        self, now_s: float, claimant: PeerID, view: View, *, cut: bool = False
    ) -> list[PeerID]:
        """Return the peers to query after `claimant` claims to know records that this node lacks.

        Args:
          cut: The claimant no longer has the first missing record.
        """
        if claimant in view:
            self._claim(now_s, claimant)
            if not cut:
                return [claimant]
        elif not (self.is_contact(claimant) and self._could_decide_without_us(view)):
            return []
        if not self.may_ask_around(now_s):
            return []
        others = [m.peer for m in view.members if m.peer not in (self.me, claimant)]
        if claimant in self.contacts and self._hears_nobody(now_s, view):
            self._claim(now_s, claimant)  # no member responds, so the non-member may be right
        return self._rng.sample(others, min(3, len(others)))

    def _claim(self, now_s: float, peer: PeerID) -> None:
        """Record a credible claim that this node lacks records."""
        if not self.claimants:
            self.behind_since_s = now_s
        self.claimants.add(peer)

    def _hears_nobody(self, now_s: float, view: View) -> bool:
        return all(self._detector.suspects(now_s, peer) for peer in view if peer != self.me)

    def _could_decide_without_us(self, view: View) -> bool:
        """Return whether the other members form a quorum. If not, any claim of later records is false."""
        return view.is_quorum([peer for peer in view if peer != self.me])

    def followed(self, now_s: float, peer: PeerID) -> None:
        """Record that a member follows this leader and knows of no later record."""
        if self.claimants:
            self._followed_s[peer] = now_s

    def caught_up(self) -> None:
        """Clear the claims after a new record is learned."""
        self.claimants.clear()
        self._followed_s.clear()

    def is_left_behind(self, now_s: float, view: View) -> bool:
        """Return whether the run has continued without this member, and no peer supplies the missing records."""
        long_s = _BEHIND_SILENCES * self.settings.silence_s
        if not self.claimants or now_s - self.behind_since_s <= long_s:
            return False
        others = view.members if len(view) > _FEW_MEMBERS else ()
        could_say_so = [
            m.peer
            for m in others
            if m.peer not in (self.me, *self.claimants)
            and self._detector.silence(now_s, m.peer) < long_s
        ]
        if could_say_so and len(self.claimants) < 2:
            return False
        lately_s = now_s - self._detector.silence_s * self._detector.pace
        followers = {peer for peer, at_s in self._followed_s.items() if at_s >= lately_s}
        return not view.is_quorum({self.me, *followers})
