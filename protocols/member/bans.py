"""Peers that a node ignores, banned by its owner or on verifiable evidence. Every ban expires.

The owner overrides evidence: an unbanned peer cannot be banned again until that pardon expires.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range, Size

BAN_S: Final = 30 * 86_400.0
"""The default duration. Identities are free, so a longer ban would not deter an attacker."""
BANS_MAX: Final = 1024
REASON_MAX: Final = 200

UnixSeconds = Annotated[float, Range(0.0, 1e11)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Ban:
    """A ban of one peer, or the owner's pardon of it."""

    peer: Annotated[PeerID, Size(2, 64)]
    reason: Annotated[str, Size(0, REASON_MAX)] = ""
    since_s: UnixSeconds
    until_s: UnixSeconds
    proof: Annotated[bytes, Size(0, 32)] = b""
    """Hash of the evidence; empty for the owner's own decision."""
    pardoned: bool = False


class Bans:
    """All bans of one node. It has no clock: times are Unix seconds.

    Args:
      kept: the bans stored before a restart.
    """

    def __init__(self, kept: Iterable[Ban] = ()) -> None:
        self._bans = {ban.peer: ban for ban in kept}

    def is_banned(self, peer: PeerID, now_s: float) -> bool:
        ban = self._bans.get(peer)
        return ban is not None and not ban.pardoned and now_s < ban.until_s

    def add(self, ban: Ban, now_s: float) -> bool:
        """Add a ban or pardon. Return False for evidence against an already banned or pardoned peer."""
        known = self._bans.get(ban.peer)
        if ban.proof and known is not None and now_s < known.until_s:
            return False
        self._bans.pop(ban.peer, None)
        self._bans[ban.peer] = ban
        self._make_room(now_s)
        return True

    def live(self, now_s: float) -> tuple[Ban, ...]:
        """Return all unexpired entries, including pardons, oldest first."""
        return tuple(ban for ban in self._bans.values() if now_s < ban.until_s)

    def _make_room(self, now_s: float) -> None:
        """Evict expired entries, then evidence-based bans, which can be resent, and the owner's last."""
        if len(self._bans) <= BANS_MAX:
            return
        self._bans = {ban.peer: ban for ban in self.live(now_s)}
        while len(self._bans) > BANS_MAX:
            first = min(self._bans.values(), key=lambda ban: (not ban.proof, ban.until_s))
            del self._bans[first.peer]
