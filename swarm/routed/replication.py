"""Drives the `Catalog`: exchanges listings with members, and fetches, stores and serves experts.

Each member announces the digest of its cards in the DHT. Two members exchange their listings
whenever the digest of either has changed.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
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
from murmura.swarm.routed.checking import PayloadCheck
from murmura.swarm.routed.info import MODE
from murmura.swarm.routed.store import ExpertStore
from murmura.swarm.state.chunks import FetchError

log = logging.getLogger(__name__)

SERVICE: Final = "library"
_TICK_S: Final = 0.5
_RETRY_S: Final = 5.0
_REPAIR_S: Final = 30.0
_CALL_S: Final = 20.0
_CALLS_MAX: Final = 8
_DOWNLOADS_MAX: Final = 4


class Replication:
    """Lives as long as one call of the mode's `run`.

    Args:
      form: None without the model. Experts are then fetched only if their size has been stored.
    """

    def __init__(
        self, context: RunContext, resources: Resources, form: PayloadCheck | None
    ) -> None:
        self._context = context
        self._resources = resources
        self._form = form
        self._store = ExpertStore(context.folder)
        self._fetcher = FileFetcher(resources.caller, resources.codec)
        self._presence = Presence(
            context.host,
            context.directory,
            context.run.run_id,
            MODE,
            found=self._found,
            records=self._records,
        )
        self.catalog = self._catalog_of((), ())
        self._list_problem = ""
        self._fetch_problem = ""
        self._stored = Listing()
        self._stored_aside: tuple[Card, ...] = ()
        self._writing = trio.Lock()
        """Held from writing a file until its card is stored, which keeps it from being deleted."""
        self._announced: dict[PeerID, bytes] = {}
        self._exchanged: dict[PeerID, tuple[bytes, bytes]] = {}
        """Their announcement and our digest at the last exchange."""
        self._calling: set[PeerID] = set()
        self._fetching: set[str] = set()

    def _catalog_of(self, cards: Sequence[Card], aside: Sequence[Card]) -> Catalog:
        context = self._context
        return Catalog(
            context.run.run_id,
            context.me,
            context.verify,
            experts_max=context.run.settings(RoutedSpec).experts_max,
            excludes=context.excludes,
            is_expelled=context.is_expelled,
            cards=cards,
            aside=aside,
        )

    @property
    def problem(self) -> str:
        """Why experts cannot be stored."""
        return self._list_problem or self._fetch_problem

    @property
    def has_stored_own(self) -> bool:
        """Whether this member's newest card, if it has one, is on disk."""
        return self.catalog.own is None or self.catalog.own in self._stored.cards

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Replicate until cancelled. Raises OSError if the stored experts cannot be read."""
        await trio.to_thread.run_sync(self._load)
        self.catalog = self._catalog_of(self._stored.cards, self._stored_aside)
        self.catalog.drop_excluded()
        await self._repair()
        calls = trio.Semaphore(_CALLS_MAX)
        downloads = trio.Semaphore(_DOWNLOADS_MAX)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._presence.run)
            nursery.start_soon(self._keep_repairing)
            task_status.started()
            while True:
                self.catalog.drop_excluded()
                await self._try_to_store()
                digest = self._confirmed.digest
                self._presence.announce(bytes(msgpack.packb(digest)))
                for peer, theirs in self._announced.items():
                    if peer not in self._calling and self._exchanged.get(peer) != (theirs, digest):
                        self._calling.add(peer)
                        nursery.start_soon(self._exchange, peer, (theirs, digest), calls)
                if not (wanted := self.catalog.wanted() if self._form else {}):
                    self._fetch_problem = ""
                for card in wanted:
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

    @property
    def _confirmed(self) -> Listing:
        """An author may leave once a member lists its expert, so that card must be on disk."""
        safe = {*self._stored.cards, self.catalog.own}
        cards = self.catalog.listing.cards
        return Listing(tuple(card for card in cards if card.is_withdrawal or card in safe))

    def _records(self, records: Sequence[DirectoryRecord]) -> None:
        announced = {record.peer: record.value for record in records}
        for peer in self._announced.keys() - announced.keys():
            self.catalog.forget(peer)
            self._exchanged.pop(peer, None)
        self._announced = announced

    def _found(self, peers: Sequence[PeerID]) -> None:
        """A member may call and leave before its announcement is seen."""
        for peer in set(self.catalog.members).difference(peers):
            self.catalog.forget(peer)

    async def answer(self, incoming: Incoming) -> Answer:
        self.catalog.hear_untrusted(incoming.peer, decode_untrusted(Listing, incoming.message))
        if incoming.peer not in self._announced:
            self._presence.look_now()
        await self._try_to_store()  # the reply confirms withdrawals
        return Answer(encode(self._confirmed))

    async def _exchange(
        self, peer: PeerID, digests: tuple[bytes, bytes], calls: trio.Semaphore
    ) -> None:
        caller = self._resources.caller
        try:
            async with calls:
                ours = encode(self._confirmed)
                answer = await caller.call(peer, SERVICE, ours, deadline_s=_CALL_S)
            with caller.guard.blaming(peer):
                self.catalog.hear_untrusted(peer, decode_untrusted(Listing, answer.message))
            self._exchanged[peer] = digests
        except CALL_FAILURES as error:
            log.debug("no listing: peer=%s reason=%s", peer, error)
            self.catalog.forget(peer)
            self._exchanged.pop(peer, None)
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
                self._fetch_problem = _problem_of(error)
            log.info("expert not fetched: name=%s reason=%s", card.name, error)
            await trio.sleep(_RETRY_S)
        finally:
            self._fetching.discard(card.sha256)

    async def _download(self, card: Card, donors: list[PeerID]) -> None:
        assert self._form is not None
        await trio.Path(self._store.incoming).mkdir(parents=True, exist_ok=True)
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
            self._fetch_problem = ""

    async def _offer(self, card: Card) -> bool:
        """Serve a card's file, if it needs one. False if that is missing or damaged."""
        files = self._context.files
        if card.is_withdrawal or await files.serves(card.sha256):
            return True
        try:
            return await files.offer(self._store.path(card), card.sha256)
        except FileNotFoundError:
            return False

    async def _keep_repairing(self) -> None:
        while True:
            await trio.sleep(_REPAIR_S)
            await self._repair()

    async def _repair(self) -> None:
        """Serve the listed experts, and give up those whose files have been deleted or damaged."""
        async with self._writing:
            for card in self.catalog.listing.cards:
                if not await self._offer(card):
                    log.warning("expert missing or damaged: name=%s", card.name)
                    self.catalog.lose(card)
            if self._form is not None:
                with suppress(OSError):  # only a later pause needs it
                    await trio.to_thread.run_sync(
                        self._store.keep_byte_count, self._form.byte_count
                    )

    # --- the stored lists ---

    def _load(self) -> None:
        """In a thread."""
        self._store.prepare()
        self._stored = Listing(self._store.cards())
        self._stored_aside = self._store.aside()
        if self._form is None and (byte_count := self._store.byte_count()):
            self._form = PayloadCheck(self._context.run, byte_count)

    async def _try_to_store(self) -> None:
        current = self.catalog.listing, self.catalog.aside
        if self._list_problem or current != (self._stored, self._stored_aside):
            with suppress(OSError):  # `problem` reports it
                async with self._writing:
                    await self._store_cards()

    async def _store_cards(self, *offered: Card) -> None:
        listing = self.catalog.listing
        aside = self.catalog.aside
        held = {card.sha256 for card in listing.cards}
        for sha256 in {card.sha256 for card in (*self._stored.cards, *offered)} - held:
            self._context.files.withdraw(sha256)
        try:
            await trio.to_thread.run_sync(self._store.keep, listing.cards, aside)
        except OSError as error:
            self._list_problem = _problem_of(error)
            raise
        self._stored = listing
        self._stored_aside = aside
        self._list_problem = ""


def _problem_of(error: OSError) -> str:
    return f"experts cannot be stored: {error.strerror or error}"
