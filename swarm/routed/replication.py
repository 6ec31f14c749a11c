"""The shell of `Replicator`: exchanges listings with members, and fetches, stores and serves experts."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, assert_never

import msgpack
import trio

from murmura.protocols.core import Blame, ContactsFound, LookForContacts
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.routed import events
from murmura.protocols.routed.card import Card, Listing
from murmura.protocols.routed.catalog import Catalog
from murmura.protocols.routed.replicator import Replicator
from murmura.protocols.routed.settings import RoutedSpec
from murmura.protocols.wire.formats import plain
from murmura.protocols.wire.ports import DirectoryRecord
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.mode import RunContext
from murmura.swarm.routed.checking import PayloadCheck
from murmura.swarm.routed.info import MODE
from murmura.swarm.routed.store import ExpertStore
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.driver import Driver
from murmura.swarm.runtime.presence import Presence
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

SERVICE: Final = "library"
LIBRARY: Final = Rpc(
    SERVICE,
    plain(Listing),
    plain(Listing),
    timeout_s=20.0,
    limits=Limits(header_bytes_max=256 << 10, body_bytes_max=0, tensors_max=0),
)
"""A listing has a card for each expert, of up to 290 bytes."""


class Replication:
    """Lives as long as one call of the mode's `run`. Use it only once its own `run` has started.

    Args:
      form: None without the model. Experts are then fetched only if their size has been stored.
    """

    core: Replicator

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
        self._driver = Driver(handle=self._handle, wake_at_s=lambda: self.core.wake_at_s)
        self._nursery: trio.Nursery | None = None
        self._handled = Changes()
        self._writing = trio.Lock()
        """Held from writing a file until its card is stored, which keeps it from being deleted."""

    @property
    def catalog(self) -> Catalog:
        return self.core.catalog

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Replicate until cancelled. Raises OSError if the stored experts cannot be read."""
        catalog = await trio.to_thread.run_sync(self._load)
        self.core = Replicator(catalog, self._context.rng, fetches=self._form is not None)
        self._driver.open()
        await self._check_files()
        async with trio.open_nursery() as self._nursery:
            try:
                self._start(self._presence.run)
                task_status.started()
                await self._driver.run()
            finally:
                self._nursery = None
                self._driver.open()  # a command's `add` may be in progress

    async def add(self, card: Card, data: bytes = b"") -> None:
        """Store an expert with its file, or a withdrawal. Raises OSError."""
        async with self._writing:
            if not card.is_withdrawal:
                await trio.to_thread.run_sync(self._store.write, card, data)
            if await self._offer(card):
                self._driver.feed(events.Backed(trio.current_time(), card))
            await self._store_cards(card)

    async def wait_for(self, is_enough: Callable[[Catalog], bool], deadline_s: float) -> None:
        with trio.move_on_after(deadline_s):
            while not is_enough(self.catalog):
                await self._handled.wait()

    async def leave(self) -> None:
        if self.core.must_store:
            await self._try_to_store()
        await self._presence.withdraw()

    # --- effects ---

    def _handle(self, event: events.Event) -> None:
        for effect in self.core.handle(event):
            self._perform(effect)
        self._handled.notify()

    def _perform(self, effect: events.Effect) -> None:
        match effect:
            case events.Announce(digest):
                self._presence.announce(bytes(msgpack.packb(digest)))
            case LookForContacts():
                self._presence.look_now()
            case events.Exchange(peer, listing):
                self._start(partial(self._exchange, peer, listing))
            case events.Fetch():
                self._start(partial(self._fetch, effect))
            case events.StoreLists():
                self._start(self._try_to_store)
            case events.CheckFiles():
                self._start(self._check_files)
            case events.Held(card):
                change = "withdrawn" if card.is_withdrawal else "stored"
                log.info("expert %s: name=%s author=%s", change, card.name, card.author)
            case Blame(peer, reason):
                self._resources.caller.guard.fault(peer, RemoteProtocolError(reason, peer))
            case _:
                assert_never(effect)

    def _start(self, task: Callable[[], Awaitable[None]]) -> None:
        if self._nursery is not None:
            self._nursery.start_soon(task)

    # --- listings ---

    def _records(self, records: Sequence[DirectoryRecord]) -> None:
        digests = {record.peer: record.value for record in records}
        self._driver.feed(events.DigestsFound(trio.current_time(), digests))

    def _found(self, peers: Sequence[PeerID]) -> None:
        self._driver.feed(ContactsFound(trio.current_time(), tuple(peers)))

    @LIBRARY.handler
    async def answer(self, incoming: Incoming, listing: Listing) -> Listing:
        self._driver.feed(events.Called(trio.current_time(), incoming.peer, listing))
        if self.core.must_store:
            await self._try_to_store()  # the reply confirms withdrawals
        return self.core.confirmed

    async def _exchange(self, peer: PeerID, ours: Listing) -> None:
        caller = self._resources.caller
        try:
            theirs = await LIBRARY.ask(caller, peer, ours)
            with caller.guard.blaming(peer):
                self._driver.feed(events.Exchanged(trio.current_time(), peer, theirs))
        except CALL_FAILURES as error:
            log.debug("no listing: peer=%s reason=%s", peer, error)
            self._driver.feed(events.Exchanged(trio.current_time(), peer, None))

    # --- files ---

    async def _fetch(self, fetch: events.Fetch) -> None:
        card = fetch.card
        try:
            await self._download(fetch)
        except (FetchError, OSError) as error:
            log.info("expert not fetched: name=%s reason=%s", card.name, error)
            problem = _problem_of(error) if isinstance(error, OSError) else ""
            ended = events.FetchEnded(trio.current_time(), card, ok=False, disk_problem=problem)
        else:
            ended = events.FetchEnded(trio.current_time(), card, ok=True)
        self._driver.feed(ended)

    async def _download(self, fetch: events.Fetch) -> None:
        form = self._form
        assert form is not None
        card = fetch.card
        await trio.Path(self._store.incoming).mkdir(parents=True, exist_ok=True)
        path = self._store.incoming / card.sha256
        try:
            await self._fetcher.fetch(path, card.sha256, fetch.donors, bytes_max=form.byte_count)
            data = await trio.Path(path).read_bytes()
        finally:
            await trio.to_thread.run_sync(self._store.discard_download, card)
        try:
            await self._resources.codec.run_own(form.check_untrusted, data)
        except RemoteProtocolError as error:
            log.warning("expert rejected: name=%s author=%s: %s", card.name, card.author, error)
            self._driver.feed(events.Rejected(trio.current_time(), fetch, error.reason))
        else:
            await self.add(card, data)

    async def _offer(self, card: Card) -> bool:
        """Serve a card's file, if it needs one. False if that is missing or damaged."""
        files = self._context.files
        if card.is_withdrawal or await files.serves(card.sha256):
            return True
        try:
            return await files.offer(self._store.path(card), card.sha256)
        except FileNotFoundError:
            return False

    async def _check_files(self) -> None:
        """Serve the listed experts, and report those whose files have been deleted or damaged."""
        async with self._writing:
            lost = [card for card in self.catalog.listing.cards if not await self._offer(card)]
            for card in lost:
                log.warning("expert missing or damaged: name=%s", card.name)
            self._driver.feed(events.FilesChecked(trio.current_time(), tuple(lost)))
            if self._form is not None:
                with suppress(OSError):  # only a later pause needs it
                    await trio.to_thread.run_sync(
                        self._store.keep_byte_count, self._form.byte_count
                    )

    # --- the stored lists ---

    def _load(self) -> Catalog:
        """In a thread."""
        context = self._context
        self._store.prepare()
        if self._form is None and (byte_count := self._store.byte_count()):
            self._form = PayloadCheck(context.run, byte_count)
        return Catalog(
            context.run.run_id,
            context.me,
            context.verify,
            experts_max=context.run.settings(RoutedSpec).experts_max,
            excludes=context.excludes,
            is_expelled=context.is_expelled,
            cards=self._store.cards(),
            aside=self._store.aside(),
        )

    async def _try_to_store(self) -> None:
        with suppress(OSError):  # the core's `problem` reports it
            async with self._writing:
                await self._store_cards()

    async def _store_cards(self, *offered: Card) -> None:
        listing = self.catalog.listing
        aside = self.catalog.aside
        held = {card.sha256 for card in listing.cards}
        for sha256 in {card.sha256 for card in (*self.core.stored.cards, *offered)} - held:
            self._context.files.withdraw(sha256)
        try:
            await trio.to_thread.run_sync(self._store.keep, listing.cards, aside)
        except OSError as error:
            self._driver.feed(events.ListsFailed(trio.current_time(), _problem_of(error)))
            raise
        self._driver.feed(events.ListsStored(trio.current_time(), listing, aside))


def _problem_of(error: OSError) -> str:
    return f"experts cannot be stored: {error.strerror or error}"
