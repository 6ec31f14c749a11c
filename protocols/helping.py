"""Who begins a run that was founded by a helper: a node that neither hosts nor trains, but carries invites and relays.

The service `begin`. The first node that hosts may begin the run, all others join it: two beginnings would be two runs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from murmura.protocols.ids import PeerID
from murmura.protocols.untrusted import decode_untrusted

BEGIN_SERVICE: Final = "begin"
GONE_S: Final = 60.0
"""When nothing was heard of who may begin the run for so long, and it has not, the next one may."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginRequest:
    """Asks whether the asker is to begin the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BeginReply:
    begin: bool


class Beginning:
    """Keeps who may begin the run."""

    def __init__(self, *, begun: bool) -> None:
        self.begun = begun
        self._chosen: PeerID | None = None
        self._heard_s = 0.0

    def ask(self, peer: PeerID, now_s: float) -> bool:
        """Decide about one who would begin the run."""
        if self.begun or (self._chosen not in (None, peer) and now_s - self._heard_s < GONE_S):
            return False
        self._chosen = peer
        self._heard_s = now_s
        return True

    def heard(self, peer: PeerID, now_s: float, *, in_run: bool) -> None:
        """Note what a peer says of itself."""
        self.begun |= in_run
        if peer == self._chosen:
            self._heard_s = now_s


def begin_reply_untrusted(message: Any) -> BeginReply:
    """Read an answer. Raises RemoteProtocolError only."""
    return decode_untrusted(BeginReply, message)
