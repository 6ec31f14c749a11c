"""Find out which members accept pushed tensors.

Earlier releases reject a call that mentions a push, and count it against the caller. They also lack the `stage-push`
service, so an empty call to it tells the two apart. Until it is answered, a member's tensors are fetched.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.swarm.pipeline.transfer.rpcs import PUSH_PROBE
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller

_AGAIN_S: Final = 30.0
"""The shortest time between two probes of one member."""


class PushSupport:
    """The members that a trainer knows to accept pushes."""

    def __init__(self, me: PeerID, caller: Caller) -> None:
        self._me = me
        self._caller = caller
        self._accepting: set[PeerID] = set()
        self._next_probe_s: dict[PeerID, float] = {}

    def __contains__(self, peer: PeerID | None) -> bool:
        return peer == self._me or peer in self._accepting

    def probe(self, peer: PeerID, nursery: trio.Nursery) -> None:
        """Query a member in the background, unless it is known to accept pushes or was queried recently."""
        now_s = trio.current_time()
        if peer not in self and self._next_probe_s.get(peer, -math.inf) <= now_s:
            self._next_probe_s[peer] = now_s + _AGAIN_S
            nursery.start_soon(self._probe, peer)

    def forget(self, peer: PeerID) -> None:
        """Query a member again before the next push. It may have restarted with an earlier release."""
        self._accepting.discard(peer)

    async def _probe(self, peer: PeerID) -> None:
        with suppress(*CALL_FAILURES):
            await PUSH_PROBE.ask(self._caller, peer, None)
            self._accepting.add(peer)
