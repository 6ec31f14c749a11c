"""When each member was last heard from, across restarts. It informs only the status."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.member.pausing import Hours
from murmura.protocols.member.presence import SelfReport

CONTACTS_MAX: Final = 64
FORGET_S: Final = 30 * 86_400.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Contact:
    peer: PeerID
    name: str
    unix_s: float
    has_stopped: bool
    """It was shutting down, and not merely out of reach."""
    has_left: bool = False
    """For good, by `murmura leave`."""
    hours: tuple[Hours, ...] = ()
    """When it trains, in UTC; empty for any time."""


@dataclass(frozen=True, slots=True)
class LastContacts:
    contacts: tuple[Contact, ...] = ()
    """Newest first."""

    def updated(
        self, now_unix_s: float, present: Mapping[PeerID, SelfReport], left: Collection[PeerID]
    ) -> LastContacts:
        """Record the present members, and mark those that have left for good."""
        hours = {contact.peer: contact.hours for contact in self.contacts}
        heard = [
            Contact(
                peer=peer,
                name=report.name,
                unix_s=now_unix_s,
                has_stopped=report.state == LifecycleState.DRAINING,
                hours=hours.get(peer, ()),
            )
            for peer, report in present.items()
        ]
        absent = [replace(c, has_left=True) if c.peer in left else c for c in self.without(present)]
        recent = [contact for contact in absent if now_unix_s < contact.unix_s + FORGET_S]
        return LastContacts((*heard, *recent)[:CONTACTS_MAX])

    def with_hours(self, peer: PeerID, hours: tuple[Hours, ...]) -> LastContacts:
        return LastContacts(
            tuple(replace(c, hours=hours) if c.peer == peer else c for c in self.contacts)
        )

    @property
    def left(self) -> list[PeerID]:
        return [contact.peer for contact in self.contacts if contact.has_left]

    def without(self, peers: Collection[PeerID]) -> list[Contact]:
        return [contact for contact in self.contacts if contact.peer not in peers]
