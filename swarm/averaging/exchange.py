"""One butterfly all-reduce of a vector among the members of a group.

Each member owns a shard ("part"). The others send it their values of that shard, one chunk per call,
and the response is the chunk's mean. Several chunks are in flight at once, so that summing overlaps
with sending. Each member sends about twice the vector, whatever the size of the group.

The owner sums in PeerID order and keeps the encoded mean that it sends. All members therefore hold
the same bits with any codec, and they compare hashes of the encoded chunks to confirm it.

An all-gather is the same exchange of a longer vector: each member's shard is its own vector, so the
calls carry no values and nothing is summed.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import logging
import math
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import torch
import trio
from torch import Tensor

from murmura.protocols.averaging.calls import ChunkCall, MeanCall, encode_call
from murmura.protocols.averaging.events import FetchMean, StartExchange
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.swarm.averaging.clipping import clipped_mean
from murmura.swarm.averaging.codecs import (
    BlockCodec,
    Codec,
    codec_at,
    codec_of_means,
    decode_untrusted,
)
from murmura.swarm.averaging.commitments import Committer, NotCommittedError, OwnUpdate, Promise
from murmura.swarm.averaging.encoded import EncodedVector, Vector
from murmura.swarm.averaging.inputs import Inputs
from murmura.swarm.averaging.parts import chunk_spans, part_spans
from murmura.swarm.calls import CALL_FAILURES, Caller, CallError, Refusal, WireTensor
from murmura.swarm.calls.channel import allocate, recycle
from murmura.swarm.calls.deadline import ProgressDeadline
from murmura.swarm.hosting import spool
from murmura.swarm.hosting.compute import ComputeThread
from murmura.swarm.hosting.progress import advance
from murmura.swarm.tensors.wire import bytes_of

log = logging.getLogger(__name__)

AVERAGING_SERVICE: Final = "averaging"
IN_FLIGHT: Final = 4
"""Chunks in flight to one member: enough to keep its link busy while it sums."""
IN_FLIGHT_ALL: Final = 64
"""Chunks in flight to all members, but at least one each. Each takes a stream and its buffers."""
SHARD_RATIO_MAX: Final = 2
"""The largest shard over the equal one, whatever bandwidth its owner states."""
_BUSY_S: Final = 1.0
"""The longest pause before retrying a busy member."""
_OWNERS_SHARE: Final = 0.7
"""An owner times out after this share of the deadline, so it is not blamed for a late member."""

Chunk: TypeAlias = tuple[WireTensor, ...]
Combine: TypeAlias = Callable[[Sequence[Tensor], Sequence[float]], Tensor | None]


class ExchangeFailedError(Exception):
    """The exchange cannot finish because of one member."""

    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(f"peer {peer.short}: {reason}")
        self.peer = peer


@dataclass(frozen=True, slots=True)
class Mean:
    """A finished mean, with the encoded chunks that other members may still fetch."""

    exchange: int
    digests: tuple[bytes, ...]
    values: Vector
    """(n,) float32. With a direct codec it shares memory with `chunks`, and must not change."""
    chunks: tuple[tuple[Chunk, ...], ...]
    """The encoded chunks of each shard."""
    signatures: Mapping[int, bytes] = field(default_factory=dict)
    """By shard: its owner's signature, in a verified run."""
    shards: tuple[slice, ...] = ()
    """The range that each member summed."""


@dataclass(slots=True)
class Tools:
    """The resources and options that a node's exchanges share."""

    caller: Caller
    codec_thread: ComputeThread
    codec: Codec
    chunk_elements: int
    clips: bool = False
    """Means are clipped: see `swarm.averaging.clipping`."""
    committer: Committer | None = None
    """Checks members' values against their signed commitments."""
    stall_s: float = math.inf
    """The longest wait for one chunk, however long the whole exchange may take."""
    compact: bool = False
    """Large means stay encoded."""
    bounded: bool = False
    combine: Combine | None = None
    gathers: bool = False
    """See `Averager`."""

    def memory_for_mean(self, elements: int) -> Tensor | None:
        """Return (n,) float32, or None if the mean is large and can stay encoded."""
        can_stay = self.compact and not self.codec.direct and self.committer is None
        if self.gathers or (can_stay and spool.is_large(4 * elements)):
            return None
        return torch.empty(elements, dtype=torch.float32)

    def pace(self, chunks: int, deadline_s: float, share: float = 1.0) -> ProgressDeadline:
        """Return a timeout for falling behind the rate at which `chunks` take `deadline_s`."""
        return ProgressDeadline(share * self.stall_s, chunks / (share * deadline_s))


@dataclass(slots=True)
class Bytes:
    """This node's payload in one round, without framing and protocol messages."""

    sent: int = 0
    received: int = 0


def _size(chunk: Chunk) -> int:
    return sum(tensor.data.nbytes for tensor in chunk)


@dataclass(slots=True)
class _Sum:
    """The reduction of one chunk of our shard."""

    received: dict[PeerID, Chunk] = field(default_factory=dict)
    all_here: trio.Event = field(default_factory=trio.Event)
    done: trio.Event = field(default_factory=trio.Event)
    encoded: Chunk | None = None


def digest_of(chunks: Iterable[Chunk]) -> bytes:
    """Hash a shard of a mean from its chunks' hashes, so that it can be computed incrementally."""
    return _digest_of_hashes([_hash(chunk) for chunk in chunks])


def _digest_of_hashes(hashes: Sequence[bytes]) -> bytes:
    return hashlib.sha256(b"".join(hashes)).digest()


def _hash(chunk: Chunk) -> bytes:
    digest = hashlib.sha256()
    for tensor in chunk:
        digest.update(tensor.data)
    return digest.digest()


class Cut:
    """The division of a vector into the members' shards, and of those into chunks."""

    def __init__(self, effect: StartExchange | FetchMean, elements: int, tools: Tools) -> None:
        self.members = [member.peer for member in effect.members]
        self.elements = elements
        self.weights: Sequence[float] = [member.weight for member in effect.members]
        owners = effect.members
        if tools.committer is not None:
            self.weights = tools.committer.weights(effect.members)
            owners = tuple(itertools.compress(effect.members, self.weights))
        share_max = SHARD_RATIO_MAX / len(owners) if tools.bounded else 1.0
        block = tools.codec.block if isinstance(tools.codec, BlockCodec) else 1
        spans = [
            slice(min(elements, span.start * block), min(elements, span.stop * block))
            for span in part_spans(-(-elements // block), [m.bandwidth for m in owners], share_max)
        ]
        if tools.gathers:
            spans = [slice(i * elements, (i + 1) * elements) for i in range(len(owners))]
        self.mean_codec = codec_of_means(tools.codec, len(self.members))
        owned = dict(zip((member.peer for member in owners), spans, strict=True))
        self.shards = tuple(owned.get(peer, slice(0, 0)) for peer in self.members)
        self.chunks = [chunk_spans(shard, tools.chunk_elements) for shard in self.shards]

    def owned(self) -> Iterator[tuple[PeerID, slice]]:
        """Yield each chunk of the vector in order, with its owner."""
        for peer, spans in zip(self.members, self.chunks, strict=True):
            yield from ((peer, span) for span in spans)

    def encoded(self, parts: Sequence[Sequence[Chunk]]) -> EncodedVector:
        """Return the mean that consists of these chunks."""
        spans = [span for _, span in self.owned()]
        return EncodedVector(self.mean_codec, spans, list(itertools.chain(*parts)))


class Exchange:
    """This member's side of one exchange: it sends to the other shards, and reduces its own.

    Args:
      values: (n,) float32, memory for the mean; None leaves it encoded.
      count: accumulates the bytes sent and received.
      inputs: bounds the members' weights and values in our shard.
    """

    def __init__(
        self,
        tools: Tools,
        me: PeerID,
        effect: StartExchange,
        vector: Tensor,
        *,
        values: Tensor | None,
        count: Bytes,
        inputs: Inputs | None = None,
    ) -> None:
        self.effect = effect
        self.inputs = inputs
        self._tools = tools
        self._me = me
        self._vector = vector
        self._cut = Cut(effect, vector.numel(), tools)
        self._mine = self._cut.members.index(me)
        weights = inputs.weights if inputs else self._cut.weights
        self._shares = [weight / sum(weights) for weight in weights]
        self._recycles = tools.committer is None and not (inputs and inputs.keeps)
        self._sums = [_Sum() for _ in self._cut.chunks[self._mine]]
        self._encoded: list[list[Chunk]] = [[()] * len(spans) for spans in self._cut.chunks]
        self._hashes: list[list[bytes]] = [[b""] * len(spans) for spans in self._cut.chunks]
        self._signatures: dict[int, Any] = {}
        """By shard: its owner's signature, including ours."""
        self._values = values
        self._over = False
        self._count = count
        self._promise: Promise | None = None
        if tools.committer is not None:
            owned = tuple(self._cut.owned())
            self._promise = Promise(tools.committer, effect, me, owned, vector)

    async def run(self) -> Mean:
        """Run the all-reduce. Raises ExchangeFailedError, which names a member that failed."""
        failures: list[ExchangeFailedError] = []
        try:
            await self._commit()
            async with trio.open_nursery() as nursery:

                async def attempt(job: Callable[..., Awaitable[None]], *args: Any) -> None:
                    try:
                        await job(*args)
                    except ExchangeFailedError as error:
                        failures.append(error)
                        nursery.cancel_scope.cancel()

                nursery.start_soon(attempt, self._reduce_all)
                at_once = max(
                    1, min(IN_FLIGHT, IN_FLIGHT_ALL // max(1, len(self._cut.members) - 1))
                )
                for part, peer in enumerate(self._cut.members):
                    if part != self._mine and self._cut.chunks[part]:
                        pending = iter(range(len(self._cut.chunks[part])))
                        for _ in range(min(at_once, len(self._cut.chunks[part]))):
                            nursery.start_soon(attempt, self._send_chunks, part, peer, pending)
        finally:
            self._over = bool(failures) or self._over
        if failures:
            self._give_up()
            raise failures[0]
        digests = tuple(map(_digest_of_hashes, self._hashes))
        if self._promise is not None:
            self._check_sums(self._promise, digests)
        chunks = tuple(tuple(part) for part in self._encoded)
        self._vector = torch.empty(0)  # the exchange outlives the round, to answer slower members
        values = self._cut.encoded(chunks) if self._values is None else self._values
        signatures = self._signatures if self._promise is not None else {}
        return Mean(self.effect.exchange, digests, values, chunks, signatures, self._cut.shards)

    async def _commit(self) -> None:
        """Exchange signed commitments before any values are sent. Raises ExchangeFailedError."""
        if self._promise is None:
            return
        encode = self._tools.codec.encode
        hashes = await self._tools.codec_thread.run_own(
            lambda: [_hash(encode(self._vector[span])) for _, span in self._cut.owned()]
        )
        try:
            await self._promise.commit(hashes)
        except NotCommittedError as error:
            self._give_up()
            raise ExchangeFailedError(error.peer, error.reason) from error

    def _check_sums(self, promise: Promise, digests: Sequence[bytes]) -> None:
        """Check that each owner has signed its shard of the mean. Raises ExchangeFailedError."""
        for part, peer in enumerate(self._cut.members):
            signature = self._signatures.get(part)
            is_empty = not self._cut.chunks[part]
            if not is_empty and not promise.is_signed_sum(peer, digests[part], signature):
                self._give_up()
                raise ExchangeFailedError(peer, "has not signed its sum")

    def stop(self) -> None:
        """Refuse all pending and further calls."""
        self._give_up()

    def _give_up(self) -> None:
        self._over = True
        for entry in self._sums:
            entry.done.set()

    # --- sending to the owners ---

    async def _send_chunks(self, part: int, peer: PeerID, pending: Iterator[int]) -> None:
        for chunk in pending:
            await self._send_chunk(part, peer, chunk)

    async def _send_chunk(self, part: int, peer: PeerID, chunk: int) -> None:
        """Send our values of one chunk to its owner, and receive their mean."""
        tools = self._tools
        span = self._cut.chunks[part][chunk]
        values = self._vector[span]
        encoded: Chunk
        if tools.gathers:
            encoded = ()
            into = _places(self._cut.mean_codec, span)
        elif tools.codec.direct:
            assert self._values is not None
            encoded = tools.codec.encode(values)
            into = [bytes_of(self._values[span])]
        else:
            encoded = await tools.codec_thread.run_own(
                codec_at(tools.codec, span.start).encode, values
            )
            into = _places(self._cut.mean_codec, span)
        call = ChunkCall(self.effect.round_id, self.effect.exchange, chunk)
        signature, answer = await self._ask(peer, call, encoded, into)
        spool.release(values)
        if signature is not None:
            self._signatures[part] = signature
        self._count.sent += _size(encoded)
        self._count.received += _size(answer)
        try:
            with tools.caller.guard.blaming(peer):
                await tools.codec_thread.run_own(self._take_mean, part, chunk, answer)
        except RemoteProtocolError as error:
            raise ExchangeFailedError(peer, error.reason) from error
        if self._promise is not None:
            assert self._values is not None
            far_off = functools.partial(self._promise.is_far_off, self._values, span)
            if await tools.codec_thread.run_own(far_off):
                raise ExchangeFailedError(peer, "its sum is far from our outer gradient")

    async def _ask(
        self, peer: PeerID, call: ChunkCall, encoded: Chunk, into: Sequence[memoryview]
    ) -> tuple[Any, Chunk]:
        began_s = trio.current_time()
        deadline_s = min(self.effect.deadline_s, self._tools.stall_s)
        pause_s = 0.05
        while True:
            left_s = max(0.0, began_s + deadline_s - trio.current_time())
            try:
                answer = await self._tools.caller.call(
                    peer,
                    AVERAGING_SERVICE,
                    encode_call(call),
                    encoded,
                    deadline_s=left_s,
                    into=into,
                )
            except CallError as error:
                if error.code == "overtaken":
                    # It has moved to a later attempt, or will accuse a missing member itself.
                    await trio.sleep(left_s + deadline_s)
                if error.code != "busy" or left_s <= 0:
                    raise ExchangeFailedError(peer, str(error)) from error
                await trio.sleep(pause_s)
                pause_s = min(2 * pause_s, _BUSY_S)  # each retry sends the chunk again
                continue
            except CALL_FAILURES as error:
                raise ExchangeFailedError(peer, str(error)) from error
            return answer.message, tuple(answer.tensors)

    def _take_mean(self, part: int, chunk: int, tensors: Chunk) -> None:
        """Validate and store a chunk of the mean. Raises RemoteProtocolError."""
        span = self._cut.chunks[part][chunk]
        codec = codec_at(self._cut.mean_codec, span.start)
        values = decode_untrusted(codec, tensors, span.stop - span.start)
        if self._values is not None and not codec.direct:  # a direct one is received in place
            self._values[span] = values
        self._encoded[part][chunk] = tensors
        self._hashes[part][chunk] = _hash(tensors)

    # --- reducing our shard ---

    async def _reduce_all(self) -> None:
        """Reduce our shard chunk by chunk, as the other members' values arrive."""
        pace = self._tools.pace(len(self._sums), self.effect.deadline_s, _OWNERS_SHARE)
        with trio.move_on_after(self.effect.deadline_s * _OWNERS_SHARE) as scope, pace.scope:
            for chunk in range(len(self._sums)):
                await self._reduce(chunk)
                pace.moved(1)
        if scope.cancelled_caught or pace.scope.cancelled_caught:
            for entry in self._sums:
                missing = [
                    p for p in self._cut.members if p != self._me and p not in entry.received
                ]
                if missing and entry.encoded is None:
                    raise ExchangeFailedError(missing[0], "timed out waiting for its values")
            raise ExchangeFailedError(self._me, "summing took too long")

    async def _reduce(self, chunk: int) -> None:
        entry = self._sums[chunk]
        if len(self._cut.members) > 1:
            await entry.all_here.wait()
        reduce = self._own_chunk if self._tools.gathers else self._sum
        try:
            entry.encoded = await self._tools.codec_thread.run_own(reduce, chunk, entry.received)
        except _BadChunkError as bad:
            self._tools.caller.guard.fault(bad.peer, RemoteProtocolError(bad.reason, bad.peer))
            raise ExchangeFailedError(bad.peer, bad.reason) from bad
        if self._recycles:
            for tensors in entry.received.values():
                for tensor in tensors:
                    recycle(tensor.data)
        entry.received = dict.fromkeys(entry.received, ())
        self._encoded[self._mine][chunk] = entry.encoded
        if self._promise is not None and chunk == len(self._sums) - 1:
            summed = _digest_of_hashes(self._hashes[self._mine])
            self._signatures[self._mine] = self._promise.sign_sum(summed)
        entry.done.set()

    @torch.no_grad()
    def _sum(self, chunk: int, received: dict[PeerID, Chunk]) -> Chunk:
        """Return the encoded mean of one chunk; on the codec thread. Raises _BadChunkError."""
        span = self._cut.chunks[self._mine][chunk]
        codec = codec_at(self._tools.codec, span.start)
        elements = span.stop - span.start
        total = torch.empty_like(self._vector[span]) if self._values is None else self._values[span]
        for peer, tensors in received.items() if self._promise is not None else ():
            assert self._promise is not None
            if not self._promise.is_kept(peer, span, _hash(tensors), tensors):
                raise _BadChunkError(peer, "sent values that differ from those it signed")
        vectors = [self._values_of(peer, span, received) for peer in self._cut.members]
        if (inputs := self.inputs) is not None:
            vectors = inputs.admit(span.start, vectors)
            inputs.keep(span, codec, [received.get(peer, ()) for peer in self._cut.members])
        self._combine(vectors, out=total)
        spool.release(self._vector[span])
        codec = codec_at(self._cut.mean_codec, span.start)
        encoded = codec.encode(total)
        if self._values is not None and not codec.direct:
            total.copy_(codec.decode(encoded, elements))
        self._hashes[self._mine][chunk] = _hash(encoded)
        return encoded

    def _own_chunk(self, chunk: int, received: dict[PeerID, Chunk]) -> Chunk:
        """Return one encoded chunk of our vector, in an all-gather. Raises _BadChunkError."""
        for peer, tensors in received.items():
            if tensors:
                raise _BadChunkError(peer, "sent values with a request of an all-gather")
        size = self._tools.chunk_elements
        encoded = self._cut.mean_codec.encode(self._vector[chunk * size : (chunk + 1) * size])
        self._hashes[self._mine][chunk] = _hash(encoded)
        return encoded

    def _combine(self, vectors: Sequence[Tensor], *, out: Tensor) -> None:
        tools = self._tools
        shares = self._shares
        counted = list(itertools.compress(vectors, shares)), list(filter(None, shares))
        is_pair = tools.bounded and len(vectors) < 3  # clipping leaves a pair's mean as it is
        if tools.combine and (combined := tools.combine(*counted)) is not None:
            out.copy_(combined)
        elif tools.clips and not is_pair:
            clipped_mean(vectors, shares, out=out, bounded=tools.bounded)
        else:
            torch.mul(vectors[0], shares[0], out=out)
            for values, share in zip(vectors[1:], shares[1:], strict=True):
                out.add_(values, alpha=share)

    def _values_of(self, peer: PeerID, span: slice, received: dict[PeerID, Chunk]) -> Tensor:
        """Return a member's values of one chunk. Raises _BadChunkError."""
        if peer == self._me:
            return self._vector[span]
        codec = codec_at(self._tools.codec, span.start)
        try:
            return decode_untrusted(codec, received[peer], span.stop - span.start)
        except RemoteProtocolError as error:
            raise _BadChunkError(peer, error.reason) from error

    async def answer(self, peer: PeerID, call: ChunkCall, tensors: Chunk) -> tuple[Any, Chunk]:
        """Accept a member's values of one chunk, and return the chunk's mean once it is reduced.

        In a verified run, the last chunk comes with our signature of the shard. Raises Refusal and
        RemoteProtocolError.
        """
        if self._over:
            raise Refusal("overtaken", "this exchange is over here")
        if peer not in self._cut.members or call.chunk >= len(self._sums):
            raise RemoteProtocolError(
                "the sender is not in this exchange, or the chunk does not exist"
            )
        entry = self._sums[call.chunk]
        self._count.received += _size(tensors)
        if peer not in entry.received:  # a retry does not replace the first values
            entry.received[peer] = tensors
            if len(entry.received) == len(self._cut.members) - 1:
                entry.all_here.set()
        await entry.done.wait()
        if entry.encoded is None:
            raise Refusal("overtaken", "this exchange is over here")
        self._count.sent += _size(entry.encoded)
        is_last = call.chunk == len(self._sums) - 1
        return self._signatures.get(self._mine) if is_last else None, entry.encoded


class _BadChunkError(Exception):
    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(reason)
        self.peer = peer
        self.reason = reason


async def fetch_mean(
    tools: Tools, effect: FetchMean, elements: int, count: Bytes, own: OwnUpdate | None = None
) -> Mean:
    """Fetch a finished mean, trying each holder. Raises ExchangeFailedError, naming the last.

    Args:
      own: a mean that is far from it is refused.
    """
    cut = Cut(effect, elements, tools)
    failure: ExchangeFailedError | None = None
    for holder in effect.holders:
        pace = tools.pace(sum(map(len, cut.chunks)), effect.deadline_s)
        try:
            with trio.move_on_after(effect.deadline_s), pace.scope:
                mean = await _fetch_from(tools, effect, cut, holder, count, pace)
                if own is not None and await tools.codec_thread.run_own(_is_far, own, mean, cut):
                    raise ExchangeFailedError(holder, "its mean is far from our outer gradient")
                return mean
            failure = ExchangeFailedError(holder, "timed out waiting for its mean")
        except ExchangeFailedError as error:
            failure = error
    assert failure is not None
    raise failure


def _is_far(own: OwnUpdate, mean: Mean, cut: Cut) -> bool:
    assert isinstance(mean.values, Tensor)
    return any(own.is_far_off(mean.values, span) for _, span in cut.owned())


def _owner_signature(
    committer: Committer, effect: FetchMean, part: int, holder: PeerID, signature: Any
) -> bytes:
    """Check that a shard's owner has signed it, or the holder could frame it with a false sum.

    Raises ExchangeFailedError. The holder is not blamed: earlier releases send no signature.
    """
    owner = effect.members[part].peer
    digest = effect.digests[part]
    if not isinstance(signature, bytes) or not committer.take_sum(effect, owner, digest, signature):
        raise ExchangeFailedError(holder, "its mean lacks the signature of a shard's owner")
    return signature


async def _fetch_from(
    tools: Tools, effect: FetchMean, cut: Cut, holder: PeerID, count: Bytes, pace: ProgressDeadline
) -> Mean:
    values = tools.memory_for_mean(cut.elements)
    parts: list[tuple[Chunk, ...]] = []
    signatures: dict[int, bytes] = {}
    for part, spans in enumerate(cut.chunks):
        try:
            chunks: list[Chunk] = []
            for chunk in range(len(spans)):
                call = MeanCall(effect.round_id, effect.exchange, part, chunk)
                answer = await tools.caller.call(
                    holder,
                    AVERAGING_SERVICE,
                    encode_call(call),
                    deadline_s=effect.deadline_s,
                    into=_places(cut.mean_codec, spans[chunk]),
                )
                if tools.committer is not None and chunk == 0:
                    signatures[part] = _owner_signature(
                        tools.committer, effect, part, holder, answer.message
                    )
                chunks.append(tuple(answer.tensors))
                count.received += _size(chunks[-1])
                pace.moved(1)
            with tools.caller.guard.blaming(holder):
                await tools.codec_thread.run_own(
                    _take_part, cut.mean_codec, values, spans, chunks, effect.digests[part]
                )
        except CALL_FAILURES as error:
            raise ExchangeFailedError(holder, str(error)) from error
        parts.append(tuple(chunks))
    mean = cut.encoded(parts) if values is None else values
    return Mean(effect.exchange, effect.digests, mean, tuple(parts), signatures, cut.shards)


def _places(codec: Codec, span: slice) -> list[memoryview]:
    """Allocate the buffers for one chunk of a mean, which also bounds the response's size."""
    specs = codec_at(codec, span.start).specs(span.stop - span.start)
    return [allocate(spec.byte_count) for spec in specs]


def _take_part(
    codec: Codec,
    values: Tensor | None,
    spans: Sequence[slice],
    chunks: Sequence[Chunk],
    digest: bytes,
) -> None:
    """Validate and store one shard of a fetched mean. Raises RemoteProtocolError."""
    for span, tensors in zip(spans, chunks, strict=True):
        decoded = decode_untrusted(codec_at(codec, span.start), tensors, span.stop - span.start)
        if values is not None:
            values[span] = decoded
        advance()
    if digest_of(chunks) != digest:
        raise RemoteProtocolError("sent a mean that does not match the agreed hash")


def layout_of(elements: int, codec: Codec, chunk_elements: int, *, common: bytes = b"") -> bytes:
    """Hash what all members of a group must have in common; `common` is the caller's own."""
    text = f"murmura averaging layout:{elements}:{codec.name}:{chunk_elements}"
    return hashlib.blake2b(text.encode() + common, digest_size=32).digest()
