"""Drives the `Catalog`: exchanges listings with members, and fetches, stores and serves experts.

Each member announces the digest of its cards in the DHT. Two members exchange their listings
whenever the digest of either has changed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import msgpack
import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.ports import DirectoryRecord
from murmura.protocols.routed.card import Card, Listing
from murmura.protocols.routed.catalog import Catalog
from murmura.protocols.routed.settings import RoutedSpec
from murmura.protocols.schema import encode
from murmura.protocols.untrusted import decode_untrusted
from murmura.swarm.calls import CALL_FAILURES, Answer, Incoming
from murmura.swarm.files.fetching import FileFetcher
from murmura.swarm.mode import RunContext
from murmura.swarm.presence import Presence
from murmura.swarm.resources import Resources
from murmura.swarm.routed.info import MODE
from murmura.swarm.routed.payload import PayloadFormat
from murmura.swarm.routed.store import ExpertStore
from murmura.swarm.state.chunks import FetchError

log = logging.getLogger(__name__)

SERVICE: Final = "library"
_TICK_S: Final = 0.5
_RETRY_S: Final = 5.0
_CALL_S: Final = 20.0
_CALLS_MAX: Final = 8
_DOWNLOADS_MAX: Final = 4


class Replication:
    """Lives as long as one call of the mode's `run`."""

    def __init__(self, context: RunContext, resources: Resources, form: PayloadFormat) -> None:
        self._context, self._resources, self._form = context, resources, form
        self._store = ExpertStore(context.folder)
        self._fetcher = FileFetcher(resources.caller, resources.codec)
        self._presence = Presence(
            context.host, context.directory, context.run.run_id, MODE, records=self._records
        )
        self.catalog = self._catalog_of(())
        self.problem = ""
        """Why experts cannot be stored."""
        self._stored = Listing()
        self._writing = trio.Lock()
        """Held from writing a file until its card is stored, which keeps it from being deleted."""
        self._announced: dict[PeerID, bytes] = {}
        self._exchanged: dict[PeerID, tuple[bytes, bytes]] = {}
        """Their announcement and our digest at the last exchange."""
        self._calling: set[PeerID] = set()
        self._fetching: set[str] = set()

    def _catalog_of(self, cards: Sequence[Card]) -> Catalog:
        context = self._context
        return Catalog(
            context.run.run_id, context.me, context.verify,
            experts_max=context.run.settings(RoutedSpec).experts_max,
            excludes=context.excludes, cards=cards,
        )  # fmt: skip

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Replicate until cancelled. Raises OSError if the stored experts cannot be read."""
        await trio.to_thread.run_sync(self._store.prepare)
        self._stored = Listing(await trio.to_thread.run_sync(self._store.cards))
        self.catalog = self._catalog_of([c for c in self._stored.cards if await self._offer(c)])
        calls, downloads = trio.Semaphore(_CALLS_MAX), trio.Semaphore(_DOWNLOADS_MAX)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._presence.run)
            task_status.started()
            while True:
                self.catalog.drop_excluded()
                await self._try_to_store()
                digest = self.catalog.digest
                self._presence.announce(bytes(msgpack.packb(digest)))
                for peer, theirs in self._announced.items():
                    if peer not in self._calling and self._exchanged.get(peer) != (theirs, digest):
                        self._calling.add(peer)
                        nursery.start_soon(self._exchange, peer, (theirs, digest), calls)
                for card in self.catalog.wanted():
                    if card.sha256 not in self._fetching:
                        self._fetching.add(card.sha256)
                        nursery.start_soon(self._fetch, card, downloads)
                await trio.sleep(_TICK_S)

    async def add(self, card: Card, data: bytes = b"") -> None:
        """Store an expert with its file, or a withdrawal. Raises OSError."""
        async with self._writing:
            if not card.is_withdrawal:
                await trio.to_thread.run_sync(self._store.write, card, data)
            if await self._offer(card) and self.catalog.add(card):
                event = "withdrawn" if card.is_withdrawal else "stored"
                log.info("expert %s: name=%s author=%s", event, card.name, card.author)
            await self._store_cards(card)

    async def wait_for(self, is_enough: Callable[[Catalog], bool], deadline_s: float) -> None:
        with trio.move_on_after(deadline_s):
            while not is_enough(self.catalog):  # noqa: ASYNC110 - polls
                await trio.sleep(_TICK_S / 5)

    async def leave(self) -> None:
        await self._try_to_store()
        await self._presence.withdraw()

    # --- listings ---

    def _records(self, records: Sequence[DirectoryRecord]) -> None:
        announced = {record.peer: record.value for record in records}
        for peer in self._announced.keys() - announced.keys():
            self.catalog.forget(peer)
            self._exchanged.pop(peer, None)
        self._announced = announced

    async def answer(self, incoming: Incoming) -> Answer:
        self.catalog.hear_untrusted(incoming.peer, decode_untrusted(Listing, incoming.message))
        if incoming.peer not in self._announced:
            self._presence.look_now()
        await self._try_to_store()  # the reply confirms withdrawals
        return Answer(encode(self.catalog.listing))

    async def _exchange(
        self, peer: PeerID, digests: tuple[bytes, bytes], calls: trio.Semaphore
    ) -> None:
        caller = self._resources.caller
        try:
            async with calls:
                ours = encode(self.catalog.listing)
                answer = await caller.call(peer, SERVICE, ours, deadline_s=_CALL_S)
            with caller.guard.blaming(peer):
                self.catalog.hear_untrusted(peer, decode_untrusted(Listing, answer.message))
            self._exchanged[peer] = digests
        except CALL_FAILURES as error:
            log.debug("no listing: peer=%s reason=%s", peer, error)
            self.catalog.forget(peer)
            await trio.sleep(_RETRY_S)
        finally:
            self._calling.discard(peer)

    # --- files ---

    async def _fetch(self, card: Card, downloads: trio.Semaphore) -> None:
        try:
            async with downloads:
                if donors := self.catalog.wanted().get(card):  # it may be outdated by now
                    await self._download(card, donors)
        except (FetchError, OSError) as error:
            if isinstance(error, OSError):
                self._note(error)
            log.info("expert not fetched: name=%s reason=%s", card.name, error)
            await trio.sleep(_RETRY_S)
        finally:
            self._fetching.discard(card.sha256)

    async def _download(self, card: Card, donors: list[PeerID]) -> None:
        path = self._store.incoming / card.sha256
        self._context.rng.shuffle(donors)
        try:
            await self._fetcher.fetch(path, card.sha256, donors, bytes_max=self._form.byte_count)
            data = await trio.Path(path).read_bytes()
        finally:
            await trio.to_thread.run_sync(self._store.discard_download, card)
        try:
            await self._resources.codec.run_own(self._form.check_untrusted, data)
        except RemoteProtocolError as error:
            log.warning("expert rejected: name=%s author=%s: %s", card.name, card.author, error)
            self.catalog.reject(card)
            for peer in {card.author, *donors}:  # honest members list only what they have checked
                self._resources.caller.guard.fault(peer, error)
        else:
            await self.add(card, data)

    async def _offer(self, card: Card) -> bool:
        """Serve a card's file, if it needs one. False if that is missing or damaged."""
        try:
            files = self._context.files
            return card.is_withdrawal or await files.offer(self._store.path(card), card.sha256)
        except FileNotFoundError:
            return False

    async def _try_to_store(self) -> None:
        if self.catalog.listing != self._stored:
            try:
                async with self._writing:
                    await self._store_cards()
            except OSError as error:
                self._note(error)

    async def _store_cards(self, *offered: Card) -> None:
        listing = self.catalog.listing
        await trio.to_thread.run_sync(self._store.keep, listing.cards)
        held = {card.sha256 for card in listing.cards}
        for sha256 in {card.sha256 for card in (*self._stored.cards, *offered)} - held:
            self._context.files.withdraw(sha256)
        self._stored, self.problem = listing, ""

    def _note(self, error: OSError) -> None:
        self.problem = f"experts cannot be stored: {error.strerror or error}"
