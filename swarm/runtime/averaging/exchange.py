"""One butterfly all-reduce of a vector among the members of a group.

Each member owns a shard ("part"). The others send it their values of that shard, one chunk per call,
and the response is the chunk's mean. Several chunks are in flight at once, so that summing overlaps
with sending. Each member sends about twice the vector, whatever the size of the group.

The owner sums in PeerID order and keeps the encoded mean that it sends. All members therefore hold
the same bits with any codec, and they compare hashes of the encoded chunks to confirm it.

An exchange can be resumed after a departure. Calls among the remaining members are not interrupted,
a chunk that one of them has summed never changes, and each appends a piece of the lost shard to its own.

An all-gather is the same exchange of a longer vector: each member's shard is its own vector, so the
calls carry no values and nothing is summed.
"""

from __future__ import annotations

import functools
import hashlib
import itertools
import logging
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final, TypeAlias

import torch
import trio
from torch import Tensor

from murmura.protocols.averaging.calls import Arrival, ChunkCall, Receipt
from murmura.protocols.averaging.events import ResumeExchange, StartExchange
from murmura.protocols.averaging.uploads import ON_TIME, Upload, arrival_of, judge_upload
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode
from murmura.protocols.wire import untrusted
from murmura.swarm.runtime.averaging.clipping import clipped_mean
from murmura.swarm.runtime.averaging.codecs import Codec, codec_at, decode_untrusted
from murmura.swarm.runtime.averaging.commitments import NotCommittedError, Promise
from murmura.swarm.runtime.averaging.cut import Cut
from murmura.swarm.runtime.averaging.encoded import Vector
from murmura.swarm.runtime.averaging.inputs import Inputs
from murmura.swarm.runtime.averaging.rpcs import AVERAGING
from murmura.swarm.runtime.averaging.tools import Bytes, Chunk, Tools, buffers_for, byte_count
from murmura.swarm.runtime.calls import CALL_FAILURES, CallError, Refusal
from murmura.swarm.runtime.calls.channel import recycle
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.tensors.wire import bytes_of
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)


IN_FLIGHT: Final = 4
"""Chunks in flight to one member: enough to keep its link busy while it sums."""
IN_FLIGHT_ALL: Final = 64
"""Chunks in flight to all members, but at least one each. Each takes a stream and its buffers."""
_BUSY_S: Final = 1.0
"""The longest pause before retrying a busy member."""
_OWNERS_SHARE: Final = 0.7
"""An owner times out after this share of the deadline, so it is not blamed for a late member."""


Chunks: TypeAlias = Mapping[tuple[PeerID, int, int], Chunk]
"""Chunks of a mean, by their owner, start and end."""


class ExchangeFailedError(Exception):
    """The exchange cannot finish because of one member."""

    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(f"peer {peer.short}: {reason}")
        self.peer = peer
        self.reason = reason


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
    summed: tuple[tuple[slice, ...], ...] = ()
    """See `Cut` for both."""
    in_order: tuple[Chunk, ...] = ()
    """All chunks, in the vector's order."""

    @classmethod
    def of(
        cls,
        exchange: int,
        digests: tuple[bytes, ...],
        cut: Cut,
        chunks: tuple[tuple[Chunk, ...], ...],
        values: Tensor | None,
        signatures: Mapping[int, bytes],
    ) -> Mean:
        """Assemble a mean. Without `values`, it stays encoded."""
        encoded = cut.encoded(chunks)
        vector = encoded if values is None else values
        in_order = tuple(map(tuple, encoded.chunks))
        return cls(exchange, digests, vector, chunks, signatures, cut.shards, cut.summed, in_order)


@dataclass(slots=True)
class _Sum:
    """The reduction of one chunk of our shard."""

    received: dict[PeerID, Chunk] = field(default_factory=dict)
    all_here: trio.Event = field(default_factory=trio.Event)
    done: trio.Event = field(default_factory=trio.Event)
    encoded: Chunk | None = None
    exchange: int = 0
    """The attempt whose members are in `encoded`."""


@dataclass(slots=True)
class _Sending:
    """Our calls to one owner."""

    next_chunk: int = 0
    tasks: set[trio.CancelScope] = field(default_factory=set)
    due_s: dict[int, float] = field(default_factory=dict)
    """By chunk in flight: when the owner is accused."""

    def cancel(self) -> None:
        for scope in self.tasks:
            scope.cancel()
        self.tasks.clear()
        self.due_s.clear()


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
        self.attempts = [effect.exchange]
        """The attempt that started it, and those that resumed it."""
        self._summing = effect
        """The attempt that `inputs` and new sums belong to. It follows `effect` between two sums."""
        self._next_inputs: Inputs | None = None
        self._shares = self._shares_of(effect)
        self._recycles = tools.committer is None and not (inputs and inputs.keeps)
        self._sums: list[_Sum] = []
        self._encoded: list[list[Chunk]] = [[] for _ in effect.members]
        self._hashes: list[list[bytes]] = [[] for _ in effect.members]
        self._add_chunks()
        self._sending = {peer: _Sending() for peer in self._cut.members if peer != me}
        self._call_s = min(effect.deadline_s, tools.stall_s) + tools.regroup_s
        self._failures: dict[PeerID, str] = {}
        self._changed = trio.lowlevel.ParkingLot()
        self._running = trio.Lock()
        self._has_finished = False
        self._began_s = trio.current_time()
        self._arrived_s: dict[PeerID, float] = {}
        """When each member's first chunk arrived here, since the start."""
        self._arrivals: list[Arrival] = []
        """What the other owners report of ours."""
        self._signatures: dict[int, Any] = {}
        """By shard: its owner's signature, including ours."""
        self._values = values
        self._over = False
        self._count = count
        self._promise: Promise | None = None
        if tools.committer is not None:
            owned = tuple(self._cut.owned())
            self._promise = Promise(tools.committer, effect, me, owned, vector)

    async def run(self, background: trio.Nursery | None = None) -> Mean:
        """Run the all-reduce. Raises ExchangeFailedError, which names a member that failed.

        Args:
          background: calls continue in it after a failure or a cancellation, until `stop`. The
            exchange can then be resumed.
        """
        async with self._running:
            await self._commit()
            if self._summing is not self.effect:
                await self._tools.codec_thread.run_own(
                    self._regroup, self.effect, self._next_inputs
                )
                await trio.lowlevel.checkpoint_if_cancelled()
                self._next_inputs = None
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._reduce_all)
                self._start_sending(background or nursery)
                await self._until_outcome()
                nursery.cancel_scope.cancel()
        await trio.lowlevel.checkpoint_if_cancelled()
        if self._failures:
            if background is None:
                self.stop()
            raise ExchangeFailedError(*next(iter(self._failures.items())))
        return self._mean()

    async def _until_outcome(self) -> None:
        """Wait for the whole mean or a failure. Calls time out only here, not between attempts."""
        while not self._failures and (self._is_sending or self._unsummed()):
            now_s = trio.current_time()
            owners = self._sending.keys() & self._cut.present.keys()
            calls = [(at_s, peer) for peer in owners for at_s in self._sending[peer].due_s.values()]
            due_s, peer = min([*calls, (now_s + self._call_s, self._me)])  # a new call is due later
            if due_s <= now_s:
                self._fail(peer, "timed out waiting for its sum")
            with trio.move_on_at(due_s):
                await self._changed.park()

    def _fail(self, peer: PeerID, reason: str) -> None:
        if peer in self._cut.present:
            self._failures.setdefault(peer, reason)
            if peer != self._me:
                self._sending[peer].cancel()
            self._changed.unpark_all()

    def _mean(self) -> Mean:
        parts = self._cut.present.values()
        digests = tuple(_digest_of_hashes(self._hashes[part]) for part in parts)
        if self._promise is not None:
            self._check_sums(self._promise, digests)
        chunks = tuple(tuple(self._encoded[part]) for part in parts)
        self._has_finished = True
        self._vector = torch.empty(0)  # the exchange outlives the round, to answer slower members
        return Mean.of(
            self.effect.exchange, digests, self._cut, chunks, self._values, self._signatures
        )

    async def _commit(self) -> None:
        """Exchange signed commitments before any values are sent. Raises ExchangeFailedError."""
        if self._promise is None:
            return
        codec = self._tools.codec
        hashes = await self._tools.codec_thread.run_own(
            lambda: [_hash(codec.encode(self._vector[span])) for _, span in self._cut.owned()]
        )
        try:
            await self._promise.commit(hashes)
        except NotCommittedError as error:
            self.stop()
            raise ExchangeFailedError(error.peer, error.reason) from error

    def _check_sums(self, promise: Promise, digests: Sequence[bytes]) -> None:
        """Check that each owner has signed its shard of the mean. Raises ExchangeFailedError."""
        for part, peer in enumerate(self._cut.members):
            signature = self._signatures.get(part)
            is_empty = not self._cut.chunks[part]
            if not is_empty and not promise.is_signed_sum(peer, digests[part], signature):
                self.stop()
                raise ExchangeFailedError(peer, "has not signed its sum")

    def stop(self) -> None:
        """End our calls, and refuse all pending and further ones."""
        self._over = True
        for sending in self._sending.values():
            sending.cancel()
        for entry in self._sums:
            entry.done.set()

    @property
    def upload(self) -> Upload | None:
        """What the owners have measured of our link, if enough of them have answered."""
        owners = {peer for peer, _ in self._cut.owned()} - {self._me}
        return judge_upload(self._arrivals, len(owners))

    # --- after a departure ---

    def resume(self, effect: ResumeExchange, vector: Tensor, inputs: Inputs | None) -> None:
        """Continue with fewer members. Cancel `run` before, and call it again afterwards."""
        self.effect = replace(self.effect, exchange=effect.exchange, members=effect.members)
        self.attempts.append(effect.exchange)
        self._next_inputs = inputs
        if self._has_finished:
            self._vector = vector
        self._cut.narrow(effect.members)
        self._add_chunks()
        for peer, sending in self._sending.items():
            sending.due_s = dict.fromkeys(sending.due_s, trio.current_time() + self._call_s)
            if peer not in self._cut.present:
                sending.cancel()
                self._failures.pop(peer, None)
        for entry in self._sums:
            if not self._missing(entry):
                entry.all_here.set()
        self._changed.unpark_all()

    def _add_chunks(self) -> None:
        for part, spans in enumerate(self._cut.chunks):
            added = len(spans) - len(self._encoded[part])
            self._encoded[part] += [()] * added
            self._hashes[part] += [b""] * added
            if part == self._mine:
                self._sums += [_Sum() for _ in range(added)]

    def _regroup(self, effect: StartExchange, inputs: Inputs | None) -> None:
        """Sum only this attempt's members from now on. On the codec thread."""
        if inputs is not None and self.inputs is not None:
            staying = [self._summing.members.index(member) for member in effect.members]
            inputs.take_over(self.inputs, staying)
            self.inputs = inputs
        self._summing = effect
        self._shares = self._shares_of(effect)
        if self._has_finished and self._values is not None:
            self._values = self._values.clone()  # a later attempt may still adopt the earlier mean
        self._has_finished = False

    def _shares_of(self, effect: StartExchange) -> list[float]:
        stated = dict(zip(self._cut.members, self._cut.weights, strict=True))
        weights = self.inputs.weights if self.inputs else [stated[m.peer] for m in effect.members]
        return [weight / sum(weights) for weight in weights]

    async def drain(self) -> None:
        """Give the calls in flight some time, because the owners send faster than a single holder."""
        with trio.move_on_after(min(self._tools.regroup_s, trio.current_time() - self._began_s)):
            while self._is_sending:
                await self._changed.park()

    def received(self) -> Chunks:
        """Return the chunks of the mean that we have."""
        parts = zip(self._cut.members, self._cut.chunks, self._encoded, strict=True)
        return {
            (owner, span.start, span.stop): chunk
            for owner, spans, chunks in parts
            for span, chunk in zip(spans, chunks, strict=True)
            if chunk
        }

    # --- sending to the owners ---

    @property
    def _is_sending(self) -> bool:
        return any(sending.tasks for sending in self._sending.values())

    def _start_sending(self, nursery: trio.Nursery) -> None:
        at_once = max(1, min(IN_FLIGHT, IN_FLIGHT_ALL // max(1, len(self._sending))))
        for peer, part in self._cut.present.items():
            if peer == self._me or peer in self._failures:
                continue
            sending = self._sending[peer]
            unsent = len(self._cut.chunks[part]) - sending.next_chunk
            for _ in range(min(unsent, at_once - len(sending.tasks))):
                sending.tasks.add(scope := trio.CancelScope())
                nursery.start_soon(self._send_chunks, part, peer, scope)

    async def _send_chunks(self, part: int, peer: PeerID, scope: trio.CancelScope) -> None:
        sending = self._sending[peer]
        try:
            with scope:
                while not scope.cancel_called and sending.next_chunk < len(self._cut.chunks[part]):
                    sending.next_chunk += 1
                    await self._send_chunk(part, peer, sending.next_chunk - 1)
        except ExchangeFailedError as error:
            self._fail(error.peer, error.reason)
        sending.tasks.discard(scope)
        if not self._is_sending:
            self._changed.unpark_all()

    async def _send_chunk(self, part: int, peer: PeerID, chunk: int) -> None:
        """Send our values of one chunk to its owner, and receive their mean."""
        tools = self._tools
        span = self._cut.chunks[part][chunk]
        values = self._vector[span]
        encoded: Chunk
        if tools.gathers:
            encoded = ()
            into = buffers_for(self._cut.mean_codec, span)
        elif tools.codec.direct:
            assert self._values is not None
            encoded = tools.codec.encode(values)
            into = [bytes_of(self._values[span])]
        else:
            encoded = await tools.codec_thread.run_own(
                codec_at(tools.codec, span.start).encode, values
            )
            into = buffers_for(self._cut.mean_codec, span)
        call = ChunkCall(self.effect.round_id, self.effect.exchange, chunk)
        sending = self._sending[peer]
        sending.due_s[chunk] = trio.current_time() + self._call_s
        try:
            message, answer = await self._ask(peer, call, encoded, into)
            spool.release(values)
            self._count.sent += byte_count(encoded)
            self._count.received += byte_count(answer)
            with tools.caller.guard.blaming(peer):
                await self._take_message(part, chunk, message)
                sending.due_s.pop(chunk, None)  # a wait for our own thread is not the owner's fault
                await tools.codec_thread.run_own(self._take_mean, part, chunk, answer)
        except RemoteProtocolError as error:
            raise ExchangeFailedError(peer, error.reason) from error
        finally:
            sending.due_s.pop(chunk, None)
        if self._promise is not None:
            assert self._values is not None
            far_off = functools.partial(self._promise.is_far_off, self._values, span)
            if await tools.codec_thread.run_own(far_off):
                raise ExchangeFailedError(peer, "its sum is far from our outer gradient")

    async def _ask(
        self, peer: PeerID, call: ChunkCall, encoded: Chunk, into: Sequence[memoryview]
    ) -> tuple[Any, Chunk]:
        pause = GrowingPause(first_s=0.05, longest_s=_BUSY_S)
        while True:
            try:
                answer = await AVERAGING.exchange(
                    self._tools.caller,
                    peer,
                    call,
                    encoded,
                    timeout_s=math.inf,  # see `_until_outcome`
                    into=into,
                )
            except CallError as error:
                if error.code == "overtaken":
                    # It has moved to a later attempt, or will accuse a missing member itself.
                    due_s = self._sending[peer].due_s
                    due_s[call.chunk] = due_s.get(call.chunk, math.inf) + self._call_s
                    await trio.sleep_forever()
                if error.code != "busy":
                    raise ExchangeFailedError(peer, str(error)) from error
                await trio.sleep(pause.seconds)
                pause.double()  # each retry sends the chunk again
                continue
            except CALL_FAILURES as error:
                raise ExchangeFailedError(peer, str(error)) from error
            return answer.message, tuple(answer.tensors)

    async def _take_message(self, part: int, chunk: int, message: Any) -> None:
        """Handle the signature or the receipt of a chunk's mean. Raises RemoteProtocolError."""
        if self._promise is not None:
            if message is not None:
                self._signatures[part] = message
            return
        receipt = Receipt(self.attempts[0])
        if message is not None:
            receipt = untrusted.decode_untrusted(Receipt, message)
        if chunk == 0:
            self._arrivals.append(receipt.arrival or ON_TIME)
        while receipt.exchange not in self.attempts:  # the sum lacks a member that we still count
            await self._changed.park()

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

    def _unsummed(self) -> list[int]:
        return [chunk for chunk, entry in enumerate(self._sums) if not entry.done.is_set()]

    def _missing(self, entry: _Sum) -> set[PeerID]:
        return self._cut.present.keys() - entry.received.keys() - {self._me}

    async def _reduce_all(self) -> None:
        """Reduce our shard chunk by chunk, as the other members' values arrive."""
        pace = self._tools.pace(len(self._sums), self.effect.deadline_s, _OWNERS_SHARE)
        try:
            with trio.move_on_after(self.effect.deadline_s * _OWNERS_SHARE) as scope, pace.scope:
                for chunk in self._unsummed():
                    await self._reduce(chunk)
                    pace.moved(1)
        except ExchangeFailedError as error:
            self._fail(error.peer, error.reason)
        if scope.cancelled_caught or pace.scope.cancelled_caught:
            if missing := next(filter(None, map(self._missing, self._sums)), None):
                self._fail(min(missing), "timed out waiting for its values")
            else:
                self._fail(self._me, "summing took too long")
        self._changed.unpark_all()

    async def _reduce(self, chunk: int) -> None:
        entry = self._sums[chunk]
        if len(self._cut.members) > 1:
            await entry.all_here.wait()
        reduce = self._own_chunk if self._tools.gathers else self._sum

        def reduce_once() -> Chunk:
            if entry.encoded is None:  # a cancelled `run` may have got this far
                entry.exchange = self._summing.exchange
                entry.encoded = reduce(chunk, entry.received)
            return entry.encoded

        try:
            self._encoded[self._mine][chunk] = await self._tools.codec_thread.run_own(reduce_once)
        except _BadChunkError as bad:
            self._tools.caller.guard.fault(bad.peer, RemoteProtocolError(bad.reason, bad.peer))
            raise ExchangeFailedError(bad.peer, bad.reason) from bad
        if self._recycles:
            for tensors in entry.received.values():
                for tensor in tensors:
                    recycle(tensor.data)
        entry.received = dict.fromkeys(entry.received, ())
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
        members = [member.peer for member in self._summing.members]
        vectors = [self._values_of(peer, span, received) for peer in members]
        if (inputs := self.inputs) is not None:
            vectors = inputs.admit(span.start, vectors)
            inputs.keep(span, codec, [received.get(peer, ()) for peer in members])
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
        if self._over or (peer in self._sending and peer not in self._cut.present):
            raise Refusal("overtaken", "this exchange is over here")
        if peer not in self._cut.members or call.chunk >= len(self._sums):
            raise RemoteProtocolError(
                "the sender is not in this exchange, or the chunk does not exist"
            )
        entry = self._sums[call.chunk]
        self._count.received += byte_count(tensors)
        if peer not in entry.received:  # a retry does not replace the first values
            entry.received[peer] = tensors
            if call.chunk == 0:
                self._arrived_s[peer] = trio.current_time() - self._began_s
            if not self._missing(entry):
                entry.all_here.set()
        await entry.done.wait()
        if entry.encoded is None:
            raise Refusal("overtaken", "this exchange is over here")
        self._count.sent += byte_count(entry.encoded)
        if self._promise is None:
            return self._receipt(peer, call), entry.encoded
        is_last = call.chunk == len(self._sums) - 1
        return self._signatures.get(self._mine) if is_last else None, entry.encoded

    def _receipt(self, peer: PeerID, call: ChunkCall) -> Any:
        """Return the encoded receipt of a call, or None if it would say nothing new."""
        exchange = self._sums[call.chunk].exchange
        is_timed = call.chunk == 0 and not self._tools.gathers
        arrival = arrival_of(peer, self._arrived_s) if is_timed else None
        return encode(Receipt(exchange, arrival)) if arrival or exchange > call.exchange else None


class _BadChunkError(Exception):
    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(reason)
        self.peer = peer
        self.reason = reason


def layout_of(elements: int, codec: Codec, chunk_elements: int, *, common: bytes = b"") -> bytes:
    """Hash what all members of a group must have in common; `common` is the caller's own."""
    text = f"murmura averaging layout:{elements}:{codec.name}:{chunk_elements}"
    return hashlib.blake2b(text.encode() + common, digest_size=32).digest()
