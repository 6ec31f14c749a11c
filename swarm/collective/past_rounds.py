"""The compressed means of a fragment's latest rounds, for members that have missed them.

The newest stay in memory. Those that do not fit there are dropped, unless a member is likely to ask
for them: then they move to unnamed temporary files.
"""

from __future__ import annotations

import logging
import os
import tempfile
import weakref
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.collective.replay import PastRound
from murmura.swarm.runtime.averaging.exchange import digest_of
from murmura.swarm.runtime.averaging.tools import Chunk
from murmura.swarm.runtime.calls import WireTensor

log = logging.getLogger(__name__)

UNHASHED: Final = bytes(32)
"""The digest of a round that nobody has asked for yet."""


class SpooledChunks:
    """Chunks in a file that disappears with this object. Blocks, and raises OSError."""

    def __init__(self, chunks: Sequence[Chunk], folder: Path) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._file = file = tempfile.TemporaryFile(dir=folder)  # noqa: SIM115 - closed with `self`
        weakref.finalize(self, file.close)
        self._specs = [[tensor.spec for tensor in chunk] for chunk in chunks]
        self._offsets = []
        for chunk in chunks:
            self._offsets.append(file.tell())
            file.writelines(tensor.data for tensor in chunk)
        file.flush()

    def read(self, index: int) -> Chunk:
        offset = self._offsets[index]
        tensors = []
        for spec in self._specs[index]:
            data = os.pread(self._file.fileno(), spec.byte_count, offset)
            tensors.append(WireTensor(spec, memoryview(data)))
            offset += spec.byte_count
        return tuple(tensors)


class KeptRound:
    """A round and its mean."""

    def __init__(self, past: PastRound, chunks: Sequence[Chunk]) -> None:
        self.past = past
        self.count = len(chunks)
        self.size_bytes = sum(tensor.data.nbytes for chunk in chunks for tensor in chunk)
        self._chunks: Sequence[Chunk] | SpooledChunks = chunks

    @property
    def is_spooled(self) -> bool:
        return isinstance(self._chunks, SpooledChunks)

    def chunk(self, index: int) -> Chunk:
        """Blocks if the mean is spooled, and may then raise OSError."""
        chunks = self._chunks
        return chunks.read(index) if isinstance(chunks, SpooledChunks) else chunks[index]

    def described(self) -> PastRound:
        """Return the round with its digest. Blocks the first time, and may raise OSError."""
        if self.past.digest == UNHASHED:
            digest = digest_of(map(self.chunk, range(self.count)))
            self.past = replace(self.past, digest=digest)
        return self.past

    def spool(self, folder: Path) -> None:
        """Blocks, and raises OSError."""
        if not isinstance(self._chunks, SpooledChunks):
            self._chunks = SpooledChunks(self._chunks, folder)


class PastRounds:
    """Used on the event loop.

    Args:
      rounds_max: how many are kept.
      memory_bytes: the limit of those in memory, once `trim` has run.
      folder: for the others.
    """

    def __init__(self, rounds_max: int, memory_bytes: int, folder: Path | None) -> None:
        self._rounds_max = rounds_max
        self._memory_bytes = memory_bytes
        self._folder = folder
        self.rounds: dict[bytes, KeptRound] = {}
        """Oldest first, by the lineage hash of the state before the round."""
        self._needed_for = 0
        """Further rounds during which a member may ask. After that, a download is cheaper."""
        self._trimming = trio.Lock()

    def expect_request(self) -> None:
        """A member is absent, or is catching up."""
        self._needed_for = self._rounds_max + 1

    @property
    def is_expected(self) -> bool:
        return self._needed_for > 0

    def add(self, lineage_hash: bytes, kept: KeptRound) -> None:
        self.rounds[lineage_hash] = kept
        self._needed_for = max(0, self._needed_for - 1)
        while len(self.rounds) > self._rounds_max:
            del self.rounds[next(iter(self.rounds))]
        if not self._needed_for or self._folder is None:
            for surplus in self._surplus():
                del self.rounds[surplus]

    async def trim(self) -> None:
        """Spool the rounds that are needed and do not fit in memory. A full disk drops them."""
        async with self._trimming:
            for lineage_hash, kept in self._surplus().items():
                if self._folder is None or kept.is_spooled:
                    continue
                try:
                    await trio.to_thread.run_sync(kept.spool, self._folder, abandon_on_cancel=True)
                except OSError as error:
                    log.warning("a past round is not kept: reason=%s", error)
                    self.rounds.pop(lineage_hash, None)

    def _surplus(self) -> dict[bytes, KeptRound]:
        """Return the older rounds, which do not fit in memory."""
        surplus = {}
        total = 0
        for lineage_hash, kept in reversed(self.rounds.items()):
            total += kept.size_bytes
            if total > self._memory_bytes:
                surplus[lineage_hash] = kept
        return surplus

    def leads_to(self, lineage_hash: bytes, hashes: Sequence[bytes]) -> bool:
        """Tell whether the rounds lead from a state to one of `hashes`, and not into an abandoned fork."""
        for _ in self.rounds:
            if lineage_hash not in self.rounds:
                break
            if (lineage_hash := self.rounds[lineage_hash].past.line) in hashes:
                return True
        return False
