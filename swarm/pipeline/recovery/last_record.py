"""A leaving node sends the last record to its former fellow members, since it may be the only one that can."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LAST_RECORDS_MAX
from murmura.protocols.pipeline.messages import Records
from murmura.protocols.pipeline.view import Member, Record
from murmura.swarm.pipeline.transfer.rpcs import LEDGER
from murmura.swarm.runtime.calls import Caller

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
        news = Records((self._last,), self._last.index)
        former_members = sorted(self._former_members)
        if len(former_members) > LAST_RECORDS_MAX:
            former_members = self._rng.sample(former_members, LAST_RECORDS_MAX)
        await LEDGER.ask_all(self._caller, former_members, news, timeout_s=_SEND_S)
