"""The shell of `protocols.pipeline.recovery.restart`: this node's checkpoints, its vote file and the `restart` service."""

from __future__ import annotations

import dataclasses
import logging
import math
import random
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeAlias

import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.recovery.former_members import FormerMembers, decides_after
from murmura.protocols.pipeline.recovery.restart import Phase, Restart
from murmura.protocols.pipeline.recovery.restart_events import (
    Begin,
    Disk,
    Effect,
    Event,
    Heard,
    InRun,
    Join,
    NoteTerm,
    Tell,
    VoteWritten,
    WriteVote,
)
from murmura.protocols.pipeline.recovery.restart_messages import OFFERS_MAX, Offer, RestartMessage
from murmura.protocols.pipeline.term import shown
from murmura.protocols.pipeline.view import Member, Record
from murmura.protocols.schema import SchemaError, decode
from murmura.swarm.pipeline.recovery.journal import JOURNAL, read_journal
from murmura.swarm.pipeline.recovery.vote_file import VOTE, Kept, read_vote, sync_file, write_vote
from murmura.swarm.pipeline.transfer.rpcs import RESTART
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.driver import Driver
from murmura.swarm.runtime.state.checkpoint import Checkpoint
from murmura.swarm.runtime.state.sealed import FileRefusedError

log = logging.getLogger(__name__)

_AGAIN_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class FromDisk:
    """The stored state of a returning node."""

    disk: Disk
    checkpoints: dict[bytes, Checkpoint]
    """By file hash, as named in an offer."""
    steps: dict[bytes, Record]
    """The record that committed each checkpoint's step, by its digest."""
    vote_problem: str = ""
    """Why this node does not vote; empty when it does."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestartOptions:
    """The options of a node that returns with checkpoints."""

    found: FromDisk
    folder: Path
    load: Callable[[Offer], Awaitable[Mapping[str, Tensor] | None]]
    """Loads an offered checkpoint. It returns None if the file has changed since it was offered."""
    new_epoch: bool = False
    gives_way: bool = False
    """The history on disk has lost a fork (`merging`)."""
    is_private: bool = False


def read_disk(
    folder: Path,
    journal: Path,
    run: RunID,
    checkpoints: Sequence[Checkpoint],
    *,
    me: PeerID | None = None,
    is_needed: bool = False,
) -> FromDisk | None:
    """Read this node's stored state, or return None if it cannot help to resume.

    It reads the whole journal, so call it in a thread.

    Args:
      checkpoints: Newest first.
      me: This node. A voter is needed even if it has no checkpoint.
      is_needed: So is this node, although it may have no vote.
    """
    offers: list[Offer] = []
    by_root: dict[bytes, Checkpoint] = {}
    steps: dict[bytes, Record] = {}
    for checkpoint in checkpoints[:OFFERS_MAX]:
        claimed = offer_of(checkpoint)
        if claimed is not None:
            offer, record = claimed
            offers.append(offer)
            by_root[offer.root] = checkpoint
            steps[offer.lineage] = record
    committed = sorted(steps.values(), key=lambda record: (record.epoch, record.index))
    newest = committed[-1] if committed else None
    former_members = FormerMembers(since=committed[0] if committed else None)
    members: dict[int, tuple[Member, ...]] = {}
    try:
        for record in read_journal(journal):
            members[record.epoch] = record.members
            former_members.add(record)
            if newest is None or (record.epoch, record.index) > (newest.epoch, newest.index):
                newest = record
    except OSError as error:
        log.warning("the journal cannot be read to its end: %s", error)
    for record in committed:  # these also name members, in case the journal is lost
        former_members.add(record)
    if newest is None or not (offers or is_needed or decides_after(newest, me)):
        return None
    kept, problem = _kept(folder / VOTE, run)
    before = max((term for term in members if term < newest.epoch), default=newest.epoch)
    disk = Disk(
        newest=newest,
        before=tuple(member.peer for member in members.get(before, ())),
        others=former_members.peers,
        claims=tuple(offers),
        vote=kept.vote,
        may_vote=not problem,
        incarnation=kept.incarnation,
    )
    return FromDisk(disk, by_root, steps, problem)


def _kept(path: Path, run: RunID) -> tuple[Kept, str]:
    """Return the vote file's contents, and a description of the problem if it is unusable."""
    try:
        return read_vote(path, run), ""
    except FileRefusedError as refused:
        problem = (
            f"the vote file cannot be used ({path}: {refused}), so this node abstains: voting twice could fork the run."
            " It follows the others once they agree on where to resume, and then votes again. If they cannot reach a"
            " majority without it, run `murmura run --new-epoch` on one of them"
        )
        log.error("%s", problem)
        return Kept(), problem


def offer_of(checkpoint: Checkpoint) -> tuple[Offer, Record] | None:
    """Return a checkpoint's offer and record, or None if its manifest has no valid record."""
    manifest = checkpoint.manifest
    name, _, stage = manifest.part.partition("/")
    try:
        record = decode(Record, unpack_untrusted(manifest.note_bytes))
    except (RemoteProtocolError, SchemaError):
        return None
    if name != "stage" or not stage.isdecimal() or len(stage) > 4:
        return None
    if not record.commits_step or (record.epoch, record.step) != manifest.order:
        return None
    root = bytes.fromhex(manifest.sha256)
    return Offer(int(stage), record.step, record.epoch, record.digest(), root), record


@dataclass(frozen=True, slots=True)
class _Spend:
    """The node is now in the run, so its waiting incarnation and any unreadable vote are retired."""


_Write: TypeAlias = WriteVote | _Spend


class Restarting:
    """Brings one node back into a run that may have no members left.

    Args:
      begin: Called once, with the record that makes this node a member and the checkpoint to load.
      note: Stores a record in the journal.
    """

    def __init__(
        self,
        run: RunID,
        me: PeerID,
        incarnation: int,
        settings: LedgerSettings,
        found: FromDisk,
        caller: Caller,
        folder: Path,
        rng: random.Random,
        *,
        new_epoch: bool,
        gives_way: bool,
        is_private: bool,
        begin: Callable[[Record, Offer], None],
        note: Callable[[Record], None],
    ) -> None:
        self.found = found
        self._caller = caller
        self._folder = folder
        self._run = run
        # Without offers, this incarnation may be admitted at any moment, so it must never be reused.
        reusable = incarnation if found.disk.claims else None
        self._kept = Kept(incarnation=reusable, vote=found.disk.vote)
        self._on_disk = found.disk.incarnation is not None
        """Whether the incarnation is persisted, so that a restart would reuse it."""
        self._begin = begin
        self._note = note
        self.core = Restart(
            me,
            incarnation,
            settings,
            found.disk,
            rng,
            now_s=trio.current_time(),
            new_epoch=new_epoch,
            gives_way=gives_way,
            is_private=is_private,
        )
        self._driver: Driver[Event] = Driver(
            handle=self._dispatch, wake_at_s=lambda: self.core.wake_at_s
        )
        self._send, self._writes = trio.open_memory_channel[_Write](math.inf)
        self._writing = trio.Lock()
        self._is_in_run = False

    @property
    def mutes_ledger(self) -> bool:
        """Whether join requests are suppressed, because a term may be about to start.

        A node without checkpoints only votes, and is never muted.
        """
        return self.core.phase is Phase.WAITING and bool(self.found.disk.claims)

    @property
    def problem(self) -> str:
        """Why this node does not vote, while that matters."""
        return self.found.vote_problem if self.core.phase is not Phase.DONE else ""

    async def run(self) -> None:
        """Run the protocol until cancelled."""
        if not self.found.vote_problem:
            # Persist the incarnation before sending it. If the disk is full, continue, and use a new one next time.
            await self._write(self._kept)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write_what_is_due)
            await self._driver.run()

    def heard(self, peer: PeerID, message: RestartMessage) -> None:
        self._driver.feed(Heard(trio.current_time(), peer, message))

    def in_run(self) -> None:
        """Record that the ledger has admitted this node."""
        if self.core.phase is not Phase.DONE:
            self._driver.feed(InRun(trio.current_time()))
        if not self._is_in_run:
            self._is_in_run = True
            self._send.send_nowait(_Spend())

    async def begins(self) -> None:
        """Retire the persisted incarnation, so that this node is a different member after a restart."""
        if self.found.vote_problem:
            return  # this incarnation is not on disk, and the unreadable file stays until the journal has the record
        await self._spend()

    async def _spend(self) -> None:
        """Remove the incarnation from the vote file, retrying while the disk is full."""
        self._kept = dataclasses.replace(self._kept, incarnation=None)
        async with self._writing:
            pass  # a write in flight may be the first that succeeds
        while self._on_disk:
            if await self._write(self._kept):
                return
            await trio.sleep(_AGAIN_S)

    def _dispatch(self, event: Event) -> None:
        for effect in self.core.handle(event):
            self._do(effect)

    def _do(self, effect: Effect) -> None:
        match effect:
            case Tell(peer, message):
                RESTART.tell(self._caller, peer, message)
            case WriteVote():
                self._send.send_nowait(effect)
            case NoteTerm(record):
                log.warning(
                    "the run has continued from checkpoints without this node: step=%d term=%s",
                    record.step,
                    shown(record.epoch),
                )
                self._note(record)
            case Begin(record, offer):
                self._begin(record, offer)
            case Join(wanted):
                log.info("joining the run in progress" if wanted else "not admitted: waiting again")

    async def _write_what_is_due(self) -> None:
        async for what in self._writes:
            if isinstance(what, _Spend):
                await self._forget_waiting()
                continue
            kept = dataclasses.replace(self._kept, vote=what.vote)
            ok = await self._write(kept)
            if ok:
                self._kept = dataclasses.replace(self._kept, vote=what.vote)
            self._driver.feed(VoteWritten(trio.current_time(), ok))

    async def _forget_waiting(self) -> None:
        """Retire the incarnation after an admission. Once the journal has that record, an unreadable vote is obsolete too."""
        if self.found.vote_problem:
            await trio.to_thread.run_sync(sync_file, self._folder / JOURNAL)
            self._on_disk = True
        await self._spend()

    async def _write(self, kept: Kept) -> bool:
        path = self._folder / VOTE
        async with self._writing:
            ok = await trio.to_thread.run_sync(write_vote, path, self._run, kept)
        self._on_disk = self._on_disk or ok
        return ok
