"""Stores, serves and fetches the parts of the final model, each by its hash."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

import trio
from safetensors import SafetensorError
from safetensors.torch import load
from torch import Tensor

from murmura.moe.placement.capacity import expert_bytes_max
from murmura.moe.planning.forecast import expert_parameters, trunk_parameters
from murmura.moe.result.result_store import ResultStore, hash_of, serialized
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.result.messages import FINAL_SERVICE
from murmura.protocols.moe.settings import MoeSpec, sizes_of
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.runtime.state.manifest import MANIFEST_BYTES_MAX

log = logging.getLogger(__name__)

Parameters: TypeAlias = Mapping[str, Tensor]
Live: TypeAlias = Callable[[], Awaitable[Parameters | None]]
"""Returns the part that is in use, which may differ from the final one."""


class FinalParts:
    def __init__(self, context: RunContext, resources: Resources, store: ResultStore) -> None:
        sizes = sizes_of(context.run), context.run.settings(MoeSpec)
        self._store = store
        self._is_enabled = context.checkpoints.enabled
        self._fetcher = FileFetcher(resources.caller, resources.codec, service=FINAL_SERVICE)
        self.trunk_bytes = 4 * trunk_parameters(*sizes)
        self.expert_bytes = 4 * expert_parameters(*sizes)
        largest = max(2 * self.trunk_bytes, expert_bytes_max(context.run))
        self._bytes_max = largest + MANIFEST_BYTES_MAX
        self._unwritten: dict[bytes, Parameters] = {}
        self.stored: set[bytes] = set()
        self.given = GivenFiles()
        self.given.copies_of = self._copies_of

    async def scan(self, parts: Collection[bytes]) -> None:
        self.stored = await trio.to_thread.run_sync(self._store.present, parts)

    async def has_room(self, experts: int) -> bool:
        byte_count = self.trunk_bytes + experts * self.expert_bytes
        return self._is_enabled and await trio.to_thread.run_sync(self._store.has_room, byte_count)

    async def write(self, part: bytes, parameters: Parameters) -> None:
        """Store a part, if the disk takes it."""
        if self._is_enabled:
            with suppress(OSError):
                await self._write(part, parameters)

    async def hold(self, part: bytes, parameters: Parameters) -> None:
        """Serve a part that may exist nowhere else, from memory if the disk does not take it."""
        await self.write(part, parameters)
        if part not in self.stored:
            self._unwritten = {part: parameters}
            content = await trio.to_thread.run_sync(lambda: b"".join(serialized(parameters)))
            await self.given.offer_content(part.hex(), content)

    async def copy(self, part: bytes, donors: Sequence[PeerID], live: Live) -> None:
        """Store a part if any source has it. Raises OSError."""
        try:
            path = self._store.path(part)
            await trio.Path(path.parent).mkdir(mode=0o700, parents=True, exist_ok=True)
            await self._fetcher.fetch(path, part.hex(), donors, bytes_max=self._bytes_max)
            self.stored.add(part)
        except FetchError:
            await self.copy_live(part, live)

    async def copy_live(self, part: bytes, live: Live) -> bool:
        """Store the part in use if it is the final one, and return whether it is. Raises OSError."""
        if (parameters := await self._from_memory(part, live)) is not None:
            await self._write(part, parameters)
        return parameters is not None

    async def load(self, part: bytes, donors: Sequence[PeerID], live: Live) -> Parameters | None:
        """Return the parameters with this hash from any source."""
        if part in self.stored:
            if parameters := await trio.to_thread.run_sync(self._store.read_part, part):
                return parameters
            log.warning("a part of the final model is damaged: path=%s", self._store.path(part))
            self.stored.discard(part)
        for donor in donors:
            with suppress(FetchError, SafetensorError):
                _, content = await self._fetcher.fetch_untrusted(
                    part.hex(), [donor], bytes_max=self._bytes_max
                )
                if (await trio.to_thread.run_sync(hashlib.sha256, content)).digest() == part:
                    return await trio.to_thread.run_sync(load, content)
        return await self._from_memory(part, live)

    async def _from_memory(self, part: bytes, live: Live) -> Parameters | None:
        parameters = self._unwritten.get(part) or await live()
        if parameters is None or await trio.to_thread.run_sync(hash_of, parameters) != part:
            return None
        return parameters

    async def _write(self, part: bytes, parameters: Parameters) -> None:
        await trio.to_thread.run_sync(self._store.write_part, part, parameters)
        self.stored.add(part)

    def _copies_of(self, sha256: str) -> list[Path]:
        with suppress(ValueError):
            if (part := bytes.fromhex(sha256)) in self.stored:
                return [self._store.path(part)]
        return []
