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
from murmura.protocols.pipeline.announcements import Announcer
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.pulse import Pulse
from murmura.protocols.pipeline.view import View

_CONTACTS_MAX: Final = 256
_FEW_MEMBERS: Final = 3
_BEHIND_SILENCES: Final = 4
"""A member that cannot get the records it lacks for this many `silence_s` gives up its place and joins anew."""


class Sources:
    """One peer's sources of records. Each query passes in the current view."""

    def __init__(
        self,
        me: PeerID,
        settings: LedgerSettings,
        pulse: Pulse,
        rng: random.Random,
        *,
        now_s: float,
    ) -> None:
        self.me = me
        self.settings = settings
        self.announcer = Announcer(settings.silence_s / 2)
        self.contacts: tuple[PeerID, ...] = ()
        """Whom the directory names."""
        self.pointed_to: PeerID | None = None
        """Who is the leader, as somebody says that a non-member listens to."""
        self.claimants: set[PeerID] = set()
        """Who says that there are records we lack, and since when somebody does."""
        self.behind_since_s = -math.inf
        self._followed_s: dict[PeerID, float] = {}
        """While somebody says so: when members reported to us, as the leader, that they know of none."""
        self._pulse = pulse
        self._rng = rng
        self._asked_around_s = now_s
        self._next = 0

    def found(self, contacts: tuple[PeerID, ...]) -> None:
        """Take whom the directory names now."""
        self.contacts = contacts[:_CONTACTS_MAX]

    def is_contact(self, peer: PeerID) -> bool:
        return peer in self.contacts or peer in self.announcer.spreaders

    def next_contact(self) -> PeerID | None:
        """Return whom a non-member asks next."""
        contacts = dict.fromkeys((*self.announcer.spreaders, *self.contacts))
        contacts.pop(self.me, None)
        if not contacts:
            return None
        self._next = (self._next + 1) % len(contacts)
        return list(contacts)[self._next]

    def may_ask_around(self, now_s: float) -> bool:
        """Tell, once per heartbeat, that others may be asked for records."""
        if now_s < self._asked_around_s + self.settings.heartbeat_s:
            return False
        self._asked_around_s = now_s
        return True

    # --- of a member ---

    def whom_to_ask(
        self, now_s: float, claimant: PeerID, view: View, *, cut: bool = False
    ) -> list[PeerID]:
        """Somebody knows records that we lack: name who is to be asked for them.

        Args:
          cut: it no longer has the one that we need.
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
            self._claim(
                now_s, claimant
            )  # no member is left to ask: perhaps the non-member is right
        return self._rng.sample(others, min(3, len(others)))

    def _claim(self, now_s: float, peer: PeerID) -> None:
        """Note that somebody who may well know says that there are records we lack."""
        if not self.claimants:
            self.behind_since_s = now_s
        self.claimants.add(peer)

    def _hears_nobody(self, now_s: float, view: View) -> bool:
        return all(self._pulse.suspects(now_s, peer) for peer in view if peer != self.me)

    def _could_decide_without_us(self, view: View) -> bool:
        """Tell whether there can be records that we had no part in: else who claims to know some lies."""
        return view.is_quorum([peer for peer in view if peer != self.me])

    def followed(self, now_s: float, peer: PeerID) -> None:
        """A member takes us for its leader, and knows of no later record."""
        if self.claimants:
            self._followed_s[peer] = now_s

    def caught_up(self) -> None:
        """A new record was learned."""
        self.claimants.clear()
        self._followed_s.clear()

    def is_left_behind(self, now_s: float, view: View) -> bool:
        """Tell whether others went on without us, and nobody can tell us how."""
        long_s = _BEHIND_SILENCES * self.settings.silence_s
        if not self.claimants or now_s - self.behind_since_s <= long_s:
            return False
        others = view.members if len(view) > _FEW_MEMBERS else ()
        could_say_so = [
            m.peer
            for m in others
            if m.peer not in (self.me, *self.claimants)
            and self._pulse.silence(now_s, m.peer) < long_s
        ]
        if could_say_so and len(self.claimants) < 2:
            return False
        lately_s = now_s - self._pulse.silence_s * self._pulse.pace
        followers = {peer for peer, at_s in self._followed_s.items() if at_s >= lately_s}
        return not view.is_quorum({self.me, *followers})
