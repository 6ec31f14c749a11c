"""When each member was last heard from, across restarts. It informs only the status."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.lifecycle import LifecycleState
from murmura.protocols.presence import SelfReport

CONTACTS_MAX: Final = 64
FORGET_S: Final = 30 * 86_400.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Contact:
    peer: PeerID
    name: str
    unix_s: float
    has_stopped: bool
    """It was shutting down, and not merely out of reach."""


@dataclass(frozen=True, slots=True)
class LastContacts:
    contacts: tuple[Contact, ...] = ()
    """Newest first."""

    def updated(
        self, now_unix_s: float, present: Mapping[PeerID, SelfReport], left: Collection[PeerID]
    ) -> LastContacts:
        """Record the present members, and forget those that have left for good."""
        heard = [
            Contact(
                peer=peer,
                name=report.name,
                unix_s=now_unix_s,
                has_stopped=report.state == LifecycleState.DRAINING,
            )
            for peer, report in present.items()
        ]
        absent = self.without({*present, *left})
        recent = [contact for contact in absent if now_unix_s < contact.unix_s + FORGET_S]
        return LastContacts((*heard, *recent)[:CONTACTS_MAX])

    def without(self, peers: Collection[PeerID]) -> list[Contact]:
        return [contact for contact in self.contacts if contact.peer not in peers]
