"""Whom a node does not hear: banned by its owner, or for evidence that anybody can check. Every ban ends.

The owner's word goes before all evidence: whom the owner pardons is not banned again until the pardon ends as a ban would.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range, Size

BAN_S: Final = 30 * 86_400.0
"""Of a ban that says nothing else. An identity costs nothing, so a longer one would keep nobody away."""
BANS_MAX: Final = 1024
REASON_MAX: Final = 200

UnixSeconds = Annotated[float, Range(0.0, 1e11)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Ban:
    """One peer that is not heard, or whom the owner has pardoned."""

    peer: Annotated[PeerID, Size(2, 64)]
    reason: Annotated[str, Size(0, REASON_MAX)] = ""
    since_s: UnixSeconds
    until_s: UnixSeconds
    proof: Annotated[bytes, Size(0, 32)] = b""
    """Hash of the evidence; empty: the owner's own word."""
    pardoned: bool = False


class Bans:
    """All bans of one node. Knows no clock: times are unix seconds.

    Args:
      kept: of a former life.
    """

    def __init__(self, kept: Iterable[Ban] = ()) -> None:
        self._bans = {ban.peer: ban for ban in kept}

    def is_banned(self, peer: PeerID, now_s: float) -> bool:
        ban = self._bans.get(peer)
        return ban is not None and not ban.pardoned and now_s < ban.until_s

    def add(self, ban: Ban, now_s: float) -> bool:
        """Take a ban or a pardon. False when it changes nothing: evidence against who is banned already, or pardoned."""
        known = self._bans.get(ban.peer)
        if ban.proof and known is not None and now_s < known.until_s:
            return False
        self._bans.pop(ban.peer, None)
        self._bans[ban.peer] = ban
        self._make_room(now_s)
        return True

    def live(self, now_s: float) -> tuple[Ban, ...]:
        """Return all that have not ended, pardons included, the oldest first."""
        return tuple(ban for ban in self._bans.values() if now_s < ban.until_s)

    def _make_room(self, now_s: float) -> None:
        """Forget what has ended; then bans for evidence, which can come again, before the owner's."""
        if len(self._bans) <= BANS_MAX:
            return
        self._bans = {ban.peer: ban for ban in self.live(now_s)}
        while len(self._bans) > BANS_MAX:
            first = min(self._bans.values(), key=lambda ban: (not ban.proof, ban.until_s))
            del self._bans[first.peer]
