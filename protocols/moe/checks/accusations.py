"""The `moe-accusations` service, and the exclusions that follow from it.

Rules:
- Responses are not signed, so a member states only what its own checks have found. It repeats that
  to all members while it lasts, which also informs those that join or restart.
- One accusation excludes no host. It makes a few other members audit that host.
- Two exclude it, until the earlier one expires. Each repeated accusation lasts twice as long.
- An excluded member's accusations do not count, and fewer than half of the members are excluded.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.assignment import preference
from murmura.protocols.moe.membership import DISTRUST_S
from murmura.protocols.moe.messages import UIDText, uid_untrusted
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.schema import Range, Size

ACCUSATIONS_SERVICE: Final = "moe-accusations"
WITNESSES: Final = 3
"""The members that audit an accused host. Each fetches states from it."""
_ACCUSED_MAX: Final = 8
_DOUBLINGS_MAX: Final = 6
_TERM_MAX_S: Final = DISTRUST_S * 2**_DOUBLINGS_MAX


@dataclass(frozen=True, slots=True)
class Accusation:
    host: PeerID
    uid: UIDText
    """An expert whose responses were wrong."""
    remaining_s: Annotated[float, Range(0.0, _TERM_MAX_S)]


@dataclass(frozen=True, slots=True)
class Accuse:
    """All current accusations of the sender."""

    accusations: Annotated[tuple[Accusation, ...], Size(0, _ACCUSED_MAX)]


@dataclass(frozen=True, slots=True)
class _Charge:
    uid: ExpertUID
    until_s: float


class Accusations:
    """The accusations that one node knows. `members` are always the other nodes of the run."""

    def __init__(self, me: PeerID) -> None:
        self._me = me
        self._charges: dict[PeerID, dict[PeerID, _Charge]] = {}
        """By accuser and host."""
        self._repeats = Counter[PeerID]()
        self.excluded: dict[PeerID, float] = {}
        """When each exclusion ends. This node may be among them."""

    def accuse(self, host: PeerID, uid: ExpertUID, now_s: float) -> None:
        term_s = DISTRUST_S * 2 ** min(self._repeats[host], _DOUBLINGS_MAX)
        self._repeats[host] += 1
        self._charges.setdefault(self._me, {})[host] = _Charge(uid, now_s + term_s)

    def own(self, now_s: float) -> Accuse:
        stated = [
            Accusation(host, str(charge.uid), min(charge.until_s - now_s, _TERM_MAX_S))
            for host, charge in self._charges.get(self._me, {}).items()
            if charge.until_s > now_s
        ]
        return Accuse(tuple(stated[-_ACCUSED_MAX:]))

    def hear_untrusted(self, accuser: PeerID, message: Accuse, now_s: float) -> None:
        """Replace a member's accusations. Raises RemoteProtocolError only."""
        self._charges[accuser] = {
            each.host: _Charge(uid_untrusted(each.uid), now_s + each.remaining_s)
            for each in message.accusations
            if each.host != accuser
        }

    def update(self, members: Collection[PeerID], now_s: float) -> Mapping[PeerID, float]:
        """Drop what has expired, and return the new exclusions."""
        everyone = {self._me, *members}
        self._charges = {
            accuser: {host: charge for host, charge in charges.items() if charge.until_s > now_s}
            for accuser, charges in self._charges.items()
            if accuser in everyone
        }
        self.excluded = {host: end_s for host, end_s in self.excluded.items() if end_s > now_s}
        new = {}
        for host in self.unconfirmed(members):
            ends_s = sorted(self._charges[peer][host].until_s for peer in self.accusers(host))
            is_minority = 2 * (len(self.excluded.keys() & everyone) + 1) < len(everyone)
            if len(ends_s) >= 2 and is_minority:
                new[host] = self.excluded[host] = ends_s[-2]
        return new

    def accusers(self, host: PeerID) -> list[PeerID]:
        return sorted(
            accuser
            for accuser, charges in self._charges.items()
            if host in charges and accuser not in self.excluded
        )

    def is_accused_here(self, host: PeerID) -> bool:
        return host in self._charges.get(self._me, ())

    def is_faulty(self, host: PeerID) -> bool:
        """Tell whether this node has accused a host, or excludes it. Any thread may call it."""
        return host in self.excluded or self.is_accused_here(host)

    def unconfirmed(self, members: Collection[PeerID]) -> list[PeerID]:
        """Return the hosts that are accused, but not excluded."""
        named = {host for charges in self._charges.values() for host in charges}
        return sorted(filter(self.accusers, (named & {self._me, *members}) - self.excluded.keys()))

    def to_audit(self, members: Collection[PeerID]) -> dict[PeerID, ExpertUID]:
        """Return the accused hosts of which this node is a witness, each with the expert to check."""
        found = {}
        for host in self.unconfirmed(members):
            accusers = self.accusers(host)
            uid = self._charges[accusers[0]][host].uid
            others = {self._me, *members} - {host, *accusers, *self.excluded}
            if self._me in preference(uid, others)[:WITNESSES]:
                found[host] = uid
        return found
