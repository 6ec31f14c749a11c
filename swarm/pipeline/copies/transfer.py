"""Both ends of a copy's download."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.copies.compression import compress, decompress_untrusted
from murmura.protocols.pipeline.copies.messages import (
    Certificate,
    CertificateWanted,
    Copy,
    PieceWanted,
)
from murmura.protocols.pipeline.copies.pacing import PIECE_BYTES_MIN, Pacer
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.copies.store import CopyStore, StoredCopy
from murmura.swarm.pipeline.stage.parts import parameter_specs
from murmura.swarm.pipeline.transfer.rpcs import CERTIFICATE, COPIES
from murmura.swarm.runtime.calls import Answer, Refusal
from murmura.swarm.runtime.calls.messages import WireTensor
from murmura.swarm.runtime.resources import Resources

_TURN_S: Final = 2.0
_STATE_FACTOR: Final = 4
_SPARE_BYTES: Final = 64 << 20
"""A copy is at most a multiple of its parameters' size, plus this for buffers and the header."""


class Uploads:
    """Serves certificates and pieces.

    Args:
      limit: The link's rate in bytes per second, if it is known.
    """

    def __init__(self, limit: float | None) -> None:
        self.pacer = Pacer(limit)
        self.one_at_a_time = False
        """Before a deadline, one whole copy is worth more than two halves."""
        self.positions: dict[PeerID, PieceWanted] = {}
        """Each reader's last request."""
        self._waiting: set[PeerID] = set()
        self._turn: tuple[PeerID | None, float] = None, -math.inf

    def certificate(self, reader: PeerID, stored: StoredCopy) -> Answer:
        self.pacer.interrupted(reader)
        return CERTIFICATE.answer(stored.certificate)

    async def piece(
        self,
        reader: PeerID,
        stored: StoredCopy,
        wanted: PieceWanted,
        *,
        paced: bool,
        pacing_ended: Callable[[], Awaitable[None]],
    ) -> Answer:
        """Raises Refusal, RemoteProtocolError, and OSError if the copy is damaged.

        Args:
          pacing_ended: Returns when no piece need wait for its turn any more.
        """
        remaining = wanted.copy.byte_count - wanted.offset
        if remaining <= 0:
            raise RemoteProtocolError("asked for bytes beyond the end of a copy")
        now_s = trio.current_time()
        served, until_s = self._turn
        if reader in self._waiting or (self.one_at_a_time and served != reader and now_s < until_s):
            raise Refusal("busy", "another download comes first", _TURN_S)
        send_s, size = self.pacer.next_piece(now_s, reader, remaining, paced=paced)
        self._turn = reader, now_s if size == remaining else now_s + _TURN_S
        self.positions[reader] = wanted
        self._waiting.add(reader)
        try:
            parts = await trio.to_thread.run_sync(_read, stored, wanted, size)
            sent = sum(map(len, parts))
            if paced:
                self.pacer.refund(reader, size - sent)
            with trio.move_on_at(send_s):
                await pacing_ended()
        finally:
            self._waiting.remove(reader)
        self.pacer.sent(trio.current_time(), reader, sent, last=size == remaining)
        tensors = [
            WireTensor(TensorSpec("uint8", (len(part),)), memoryview(part)) for part in parts
        ]
        return Answer(None, tensors)


def _read(stored: StoredCopy, wanted: PieceWanted, size: int) -> list[bytes]:
    piece = stored.read(wanted.offset, size)
    return compress(piece) if wanted.compressed else [piece]


class Downloads:
    def __init__(self, context: RunContext, resources: Resources, store: CopyStore) -> None:
        self._context = context
        self._resources = resources
        self._store = store
        self._parameters: dict[int, Mapping[str, TensorSpec]] = {}

    async def fetch(self, peer: PeerID, copy: Copy) -> StoredCopy:
        """Download, verify and store a copy. Raises CALL_FAILURES, DataError and OSError."""
        if copy.stage not in self._parameters:
            self._parameters[copy.stage] = await self._resources.compute.run_own(
                parameter_specs, self._context.run, copy.stage
            )
        certificate = await self._certificate(peer, copy)
        path = await trio.to_thread.run_sync(self._store.partial, copy)
        await self._receive(peer, copy, path)
        # Not held against the peer: another one may have sent the first bytes.
        return await trio.to_thread.run_sync(
            self._store.accept_untrusted, path, certificate, self._parameters[copy.stage]
        )

    async def _certificate(self, peer: PeerID, copy: Copy) -> Certificate:
        context = self._context
        certificate = await CERTIFICATE.ask(self._resources.caller, peer, CertificateWanted(copy))
        size = sum(spec.byte_count for spec in self._parameters[copy.stage].values())
        with context.guard.blaming(peer):
            if certificate.copy != copy:
                raise RemoteProtocolError("sent the certificate of another copy")
            if problem := certificate.problem(context.run.origin.digest, context.verify):
                raise RemoteProtocolError(f"invalid certificate: {problem}")
            if copy.byte_count > _STATE_FACTOR * size + _SPARE_BYTES:
                raise RemoteProtocolError("offered a copy that is far larger than its stage")
        return certificate

    async def _receive(self, peer: PeerID, copy: Copy, path: Path) -> None:
        # Other runs may have members before 0.10.0, which would refuse the request.
        compressed = copy.form == "compact" and pipeline_of(self._context.run).audits
        async with await trio.open_file(path, "ab") as file:
            offset = await file.tell()
            while (remaining := copy.byte_count - offset) > 0:
                wanted = PieceWanted(copy, offset, compressed)
                answer = await COPIES.exchange(self._resources.caller, peer, wanted)
                with self._context.guard.blaming(peer):
                    piece = decompress_untrusted([part.data for part in answer.tensors])
                    if not min(remaining, PIECE_BYTES_MIN) <= len(piece) <= remaining:
                        raise RemoteProtocolError(f"sent a piece of {len(piece)} bytes")
                offset += await file.write(piece)
