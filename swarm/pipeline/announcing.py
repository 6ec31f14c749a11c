"""Connects the ledger's announcements to the run's GossipSub topic."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.network.records import run_key
from murmura.protocols.pipeline.messages import (
    Announcement,
    decode_announcement_untrusted,
    encode_announcement,
)
from murmura.protocols.wire.ports import Host
from murmura.swarm.runtime.calls import Guard

ANNOUNCEMENTS_TOPIC: Final = "rumours"


class Announcements:
    """Publishes and receives announcements while `run` is running.

    Args:
      heard: Called with each well-formed announcement and its sender.
    """

    def __init__(
        self, host: Host, run: RunID, guard: Guard, *, heard: Callable[[PeerID, Announcement], None]
    ) -> None:
        self._host = host
        self._topic = run_key(run, ANNOUNCEMENTS_TOPIC)
        self._guard = guard
        self._heard = heard
        self._unsaid: Announcement | None = None
        self._told = trio.Event()

    def spread(self, announcement: Announcement) -> None:
        """Publish an announcement as soon as possible, replacing any that is pending."""
        self._unsaid = announcement
        self._told.set()

    async def run(self) -> None:
        """Publish and receive until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._listen)
            while True:
                await self._told.wait()
                self._told = trio.Event()
                announcement = self._unsaid
                self._unsaid = None
                if announcement is not None:
                    await self._host.publish(self._topic, encode_announcement(announcement))

    async def _listen(self) -> None:
        async with self._host.subscribe(self._topic) as notices:
            async for notice in notices:
                try:
                    announcement = decode_announcement_untrusted(notice.data)
                except RemoteProtocolError as error:
                    self._guard.fault(notice.peer, error)
                    continue
                self._heard(notice.peer, announcement)
