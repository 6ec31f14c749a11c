"""Collect the checkpoints of one step from other members, for a rewind or a recut."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Annotated, Final

import trio

from murmura.node.daemon.files.transfers import Transfers
from murmura.node.daemon.security.allowlist import Allowlist
from murmura.node.modes import info_of
from murmura.node.stored.amendments.store import Store
from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import PartName
from murmura.protocols.schema import Natural, Size
from murmura.protocols.wire.formats import plain
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming, Refusal
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.checkpoint import (
    MANIFEST_BYTES_MAX,
    MANIFEST_SUFFIX,
    Checkpoint,
    CheckpointRefusedError,
    HexDigest,
    folder_name,
    read_manifest,
    scan,
    stem_of,
)
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.runtime.state.copy_files import scan_copies

log = logging.getLogger(__name__)

SERVICE: Final = "stored"
COPIES_SERVICE: Final = "copied"
"""Like `SERVICE`, but also for copies of stages, which earlier releases do not expect."""


@dataclass(frozen=True, slots=True)
class Wanted:
    phase: Annotated[str, Size(1, 64)]
    part: PartName
    step: Natural


@dataclass(frozen=True, slots=True)
class Stored:
    """The `files` service now has the manifest with this hash, and the file that it names."""

    epoch: Natural
    manifest: HexDigest


STORED: Final = Rpc(SERVICE, plain(Wanted), plain(Stored), timeout_s=280.0)
"""Slow, because a member hashes its checkpoint before it answers."""
COPIED: Final = replace(STORED, name=COPIES_SERVICE)


class Gathering:
    def __init__(
        self, transfers: Transfers, allowlist: Allowlist, store: Store, caller: Caller
    ) -> None:
        self._transfers = transfers
        self._run = transfers.membership.run
        self._allowlist = allowlist
        self._store = store
        self._caller = caller
        self._hashing = trio.Lock()

    @STORED.handler
    async def answer(self, incoming: Incoming, wanted: Wanted) -> Stored:
        return await self._offer(incoming.peer, wanted, copies=False)

    @COPIED.handler
    async def answer_with_copies(self, incoming: Incoming, wanted: Wanted) -> Stored:
        return await self._offer(incoming.peer, wanted, copies=True)

    async def _offer(self, peer: PeerID, wanted: Wanted, *, copies: bool) -> Stored:
        is_shared = self._run.shares_steps
        async with self._hashing:
            find = partial(self._find, wanted, copies=copies)
            found = await trio.to_thread.run_sync(find) if is_shared else None
            if found is None or self._allowlist.refuses(peer):
                raise Refusal("not-here", "this node does not have that checkpoint")
            try:
                digest = hashlib.sha256(
                    await trio.Path(found.manifest_file).read_bytes()
                ).hexdigest()
                await self._transfers.given.offer(found.manifest_file, digest)
                await self._transfers.given.offer(found.file, found.manifest.sha256)
            except OSError as error:
                raise Refusal("not-here", "that checkpoint has just expired") from error
        return Stored(found.manifest.epoch, digest)

    async def gather_current(self, step: int, into: Path, donors: Sequence[PeerID]) -> None:
        phases = await trio.to_thread.run_sync(self._store.checkpoint_folders)
        await self.gather(next(iter(phases)), step, into, donors)

    async def gather(
        self, phase: str, step: int, into: Path, donors: Sequence[PeerID] | None = None
    ) -> None:
        """Download the parts that this node lacks, as far as members have them."""
        parts = await trio.to_thread.run_sync(self._parts, phase)
        async with ComputeThread("gathering") as hashing:
            fetcher = FileFetcher(self._transfers.caller, hashing)
            for wanted in (Wanted(phase, part, step) for part in parts):
                if await trio.to_thread.run_sync(self._find, wanted):
                    continue
                peers = await self._transfers.host.peers() if donors is None else donors
                for rpc, peer in product((STORED, COPIED), peers):
                    try:
                        await self._fetch(fetcher, peer, rpc, wanted, into)
                        break
                    except (*CALL_FAILURES, CheckpointRefusedError, FetchError, OSError) as error:
                        log.info("checkpoint not fetched: peer=%s reason=%s", peer, error)

    async def _fetch(
        self,
        fetcher: FileFetcher,
        peer: PeerID,
        rpc: Rpc[Wanted, Stored],
        wanted: Wanted,
        into: Path,
    ) -> None:
        into /= folder_name(wanted.part)
        stored = await rpc.ask(self._caller, peer, wanted)
        path = into / (stem_of(stored.epoch, wanted.step) + MANIFEST_SUFFIX)
        await fetcher.fetch(path, stored.manifest, [peer], bytes_max=MANIFEST_BYTES_MAX)
        manifest = await trio.to_thread.run_sync(read_manifest, path, self._run.run_id)
        bytes_max = self._transfers.config.fetch_max_mb * 10**6
        await fetcher.fetch(into / manifest.file, manifest.sha256, [peer], bytes_max=bytes_max)

    def _parts(self, phase: str) -> tuple[str, ...]:
        return info_of(self._run.mode).checkpoint_parts(self._store.run_in(phase))

    def _find(self, wanted: Wanted, *, copies: bool = False) -> Checkpoint | None:
        if wanted.part not in self._parts(wanted.phase):
            return None
        folder = self._store.checkpoint_folders().get(wanted.phase)
        stored = scan(folder, self._run.run_id)[0] if folder else []
        stored += scan_copies(folder, self._run.run_id) if folder and copies else []
        key = wanted.part, wanted.step
        return next((c for c in stored if (c.manifest.part, c.manifest.version) == key), None)
