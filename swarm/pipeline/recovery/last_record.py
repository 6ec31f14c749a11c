"""A leaving node sends the last record to its former fellow members, since it may be the only one that can."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LAST_RECORDS_MAX
from murmura.protocols.pipeline.messages import LEDGER_SERVICE, Records, encode_message
from murmura.protocols.pipeline.view import Member, Record
from murmura.swarm.calls import CALL_FAILURES, Caller

_SEND_S: Final = 5.0
"""A member that misses the record that released this node waits until its own drain ends.

A busy machine may be slow to reply, while a lost one is detected at once.
"""


class LastRecord:
    """Tracks the members before and after the last record."""

    def __init__(self, me: PeerID, caller: Caller, rng: random.Random) -> None:
        self._me = me
        self._caller = caller
        self._rng = rng
        self._last: Record | None = None
        self._former_members: set[PeerID] = set()

    def learned(self, record: Record, before: Sequence[Member]) -> None:
        self._last = record
        self._former_members = {member.peer for member in (*before, *record.members)} - {self._me}

    async def say(self) -> None:
        """Send the last record to the former fellow members, and wait briefly for their replies."""
        if self._last is None:
            return
        news = encode_message(Records((self._last,), self._last.index))
        former_members = sorted(self._former_members)
        if len(former_members) > LAST_RECORDS_MAX:
            former_members = self._rng.sample(former_members, LAST_RECORDS_MAX)
        with trio.move_on_after(_SEND_S):
            async with trio.open_nursery() as nursery:
                for peer in former_members:
                    nursery.start_soon(self._tell, peer, news)

    async def _tell(self, peer: PeerID, news: object) -> None:
        with suppress(*CALL_FAILURES):
            await self._caller.call(peer, LEDGER_SERVICE, news, deadline_s=_SEND_S)
