"""Decides who starts a run founded by a helper: a node that only serves invites and relays.

This is the `begin` service. The first hosting node starts the run and all others join, to avoid a fork.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.wire.untrusted import decoder_of

BEGIN_SERVICE: Final = "begin"
GONE_S: Final = 60.0
"""If the chosen node is silent for this long without starting the run, the next one may start it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginRequest:
    """Asks whether the requester should start the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginReply:
    begin: bool


class Beginning:
    """Tracks which node may start the run."""

    def __init__(self, *, begun: bool) -> None:
        self.begun = begun
        self._chosen: PeerID | None = None
        self._heard_s = 0.0

    def ask(self, peer: PeerID, now_s: float) -> bool:
        """Decide on a request to start the run."""
        if self.begun or (self._chosen not in (None, peer) and now_s - self._heard_s < GONE_S):
            return False
        self._chosen = peer
        self._heard_s = now_s
        return True

    def heard(self, peer: PeerID, now_s: float, *, in_run: bool) -> None:
        """Record a peer's self-reported status."""
        self.begun |= in_run
        if peer == self._chosen:
            self._heard_s = now_s


begin_reply_untrusted = decoder_of(BeginReply)
