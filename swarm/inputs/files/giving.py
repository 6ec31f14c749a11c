"""Serves files to the run's members by hash, in chunks."""

from __future__ import annotations

import hashlib
import io
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, TypeAlias

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import StateCall, StateReply
from murmura.swarm.inputs.files.manifests import FILES_SERVICE, describe, manifest_of
from murmura.swarm.runtime.calls import Answer, Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import TINY
from murmura.swarm.runtime.state.chunks import as_bytes_tensor
from murmura.swarm.runtime.state.manifest import Manifest
from murmura.swarm.runtime.state.rpcs import STATE

Elsewhere: TypeAlias = Callable[[int], Awaitable[bytes | None]]
"""Tries to get a verified chunk that this node does not store."""

FILES: Final = replace(STATE, name=FILES_SERVICE, limits=TINY)
"""A file is served like a state, under its hash."""


@dataclass(frozen=True, slots=True)
class _Given:
    source: Path | bytes
    manifest: Manifest
    is_sparse: bool = False
    elsewhere: Elsewhere | None = None


class GivenFiles:
    """Handles the `files` service. Only files that were offered, or that `copies_of` names, are served."""

    def __init__(self, wait_s: Callable[[PeerID, int], float] = lambda peer, size: 0.0) -> None:
        """`wait_s` returns how long a chunk of this size for a peer must wait for the link."""
        self._wait_s = wait_s
        self._files: dict[str, _Given] = {}
        self._on_request: dict[str, Path] = {}
        self.bytes_given = 0
        self.copies_of: Callable[[str], Iterable[Path]] = lambda sha256: ()
        """Returns where a file may be that is only hashed when a member asks for it."""
        self.on_unknown: Callable[[str], None] = lambda sha256: None
        """Called when a member asks for a file that is not served."""
        self._hashing = trio.Lock()
        self._damaged: dict[Path, int] = {}
        """The change time at which each had the wrong hash. A repair may keep the modification time."""

    def __len__(self) -> int:
        return len(self._files)

    async def offer(self, path: Path, sha256: str) -> bool:
        """Hash a file and start serving it. Return False on a hash mismatch. Raises OSError."""
        manifest = await trio.to_thread.run_sync(manifest_of, path, sha256)
        if manifest is not None:
            self._files[sha256] = _Given(path, manifest)
        return manifest is not None

    def offer_on_request(self, path: Path, sha256: str) -> None:
        """Like `offer`, but the file is only read once a member asks for it."""
        self._on_request[sha256] = path

    async def offer_content(self, name: str, content: bytes) -> None:
        """Serve a list from memory, where it needs no disk space and cannot be deleted."""
        manifest, _ = await trio.to_thread.run_sync(describe, io.BytesIO(content), name)
        self._files[name] = _Given(content, manifest)

    async def serves(self, sha256: str) -> bool:
        """Tell whether a file has been offered and still exists."""
        if (given := self._files.get(sha256)) is None:
            return False
        if isinstance(given.source, bytes) or given.elsewhere is not None:
            return True
        return await trio.Path(given.source).exists()

    def withdraw(self, sha256: str) -> None:
        self._files.pop(sha256, None)
        self._on_request.pop(sha256, None)

    def offer_sparse(
        self, path: Path, manifest: Manifest, *, elsewhere: Elsewhere | None = None
    ) -> None:
        """Serve whichever chunks of a file are present at request time."""
        self._files[manifest.part] = _Given(path, manifest, is_sparse=True, elsewhere=elsewhere)

    def _places_of(self, sha256: str) -> Iterable[Path]:
        offered = self._on_request.get(sha256)
        return [offered] if offered else self.copies_of(sha256)

    async def _offer_copy(self, sha256: str) -> None:
        for path in self._places_of(sha256):
            async with self._hashing:
                if await self.serves(sha256):
                    return
                self._files.pop(sha256, None)
                with suppress(OSError):
                    changed = (await trio.Path(path).stat()).st_ctime_ns
                    if self._damaged.get(path) != changed and not await self.offer(path, sha256):
                        self._damaged[path] = changed

    @FILES.handler
    async def answer(self, incoming: Incoming, call: StateCall) -> Answer:
        if call.chunk is None:
            await self._offer_copy(call.part)
        given = self._files.get(call.part)
        if given is None:
            self.on_unknown(call.part)
            raise Refusal("not-here", "this node does not serve that file")
        manifest = given.manifest
        reply = StateReply(version=manifest.version, root=manifest.root)
        if call.chunk is None:
            return FILES.answer(reply, (as_bytes_tensor(manifest.to_bytes()),))
        if call.chunk >= len(manifest.chunks):
            raise Refusal("bad-request", f"there are {len(manifest.chunks)} chunks")
        data = await trio.to_thread.run_sync(_read, given, call.chunk)
        if data is None and given.elsewhere is not None:
            data = await given.elsewhere(call.chunk)
        if data is None and given.is_sparse:
            raise Refusal("not-here", "this node has only other chunks of that file")
        if data is None:  # or we would be blamed for corrupt data
            self._files.pop(call.part, None)
            raise Refusal("not-here", "that file has changed here")
        if wait_s := self._wait_s(incoming.peer, len(data)):
            raise Refusal("busy", "training needs this node's link", wait_s)
        self.bytes_given += len(data)
        return FILES.answer(reply, (as_bytes_tensor(data),))


def _read(given: _Given, chunk: int) -> bytes | None:
    span = given.manifest.chunk_range(chunk)
    if isinstance(given.source, bytes):
        return given.source[span.start : span.stop]
    try:
        with given.source.open("rb") as file:
            file.seek(span.start)
            data = file.read(len(span))
    except OSError:
        return None
    return data if hashlib.sha256(data).digest() == given.manifest.chunks[chunk] else None
