"""Butterfly all-reduce of one stage's gradients among its replicas.

The vector is split into one part per member. Each member pulls its part from every contributor and sums it, and the others
pull that sum. Each member thus transfers the gradient twice, whatever the group's size. Pulling lets a reply wait until
its data is ready, and nothing arrives unrequested.

Parts travel in chunks, each with its own timeout, so a slow link finishes and a stalled one times out.

A repeated request from the leader, under the same or a later ballot, starts a new all-reduce. Calls that were waiting for
the old one are answered from the new one, or told that the record is decided.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, TypeAlias, TypeVar

import torch
import trio
from torch import Tensor

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import ChunkCall, PartCall
from murmura.protocols.pipeline.events import StartReduce
from murmura.protocols.pipeline.progress import RATE_MIN
from murmura.protocols.wire.formats import NIL, plain
from murmura.swarm.pipeline.stage.gradient import ReducedGradient
from murmura.swarm.runtime.averaging.butterfly import part_slices, reduce_part, squared_norm
from murmura.swarm.runtime.calls import (
    CALL_FAILURES,
    Answer,
    Caller,
    CallError,
    Incoming,
    Refusal,
)
from murmura.swarm.runtime.calls.rpc import Response, Rpc
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import bytes_of, spec_of, tensor_untrusted, to_wire
from murmura.swarm.runtime.waiting import Changes

T = TypeVar("T")
OnContribution: TypeAlias = Callable[[PeerID, Tensor, int], None]
"""Called on the codec thread with a peer, a chunk of its gradient, and the chunk's position."""

REDUCE_SERVICE: Final = "reduce"
CHUNK_SERVICE: Final = "reduce-chunk"
CHUNK_BYTES: Final = 1 << 20
"""Divided among the other members, so that the bytes in flight do not grow with the group."""
WHOLE_PART_BYTES_MAX: Final = 256 << 20
"""The most that one reply may carry."""
_SHARES_MAX: Final = 16
_WINDOW: Final = 4
"""Chunks in flight per peer, to hide the round trip."""
_BLOCK: Final = 1 << 20
"""Elements that are hashed at a time."""
_NOT_BEGUN_S: Final = 0.1
"""The delay before retrying a member that has not started the all-reduce."""


REDUCE: Final = Rpc(REDUCE_SERVICE, plain(PartCall), NIL, rate_min=RATE_MIN)
REDUCE_CHUNK: Final = Rpc(CHUNK_SERVICE, plain(ChunkCall), NIL, rate_min=RATE_MIN)
CallT = TypeVar("CallT", bound=PartCall)


class ReductionFailedError(Exception):
    """The all-reduce cannot finish because of one peer."""

    def __init__(self, peer: PeerID, reason: str) -> None:
        super().__init__(f"all-reduce failed at peer {peer.short}: {reason}")
        self.peer = peer


@dataclass(slots=True)
class _Exchange:
    """The state from which one all-reduce's calls are answered."""

    asked: StartReduce
    gradient: Tensor
    parts: tuple[slice, ...]
    summed: Tensor
    """This member's part of the sum, valid below `ready`."""
    ready: int = 0
    ahead: dict[int, int] = field(default_factory=dict)
    """Start -> end of the chunks that were summed out of order."""

    def chunks(self, part: int) -> list[slice]:
        """Split a part into chunks, with positions relative to it. An empty part is one chunk."""
        size = self.gradient[self.parts[part]].numel()
        shares = min(max(1, len(self.parts) - 1), _SHARES_MAX)
        step = CHUNK_BYTES // shares // self.gradient.element_size()
        return [slice(start, min(start + step, size)) for start in range(0, max(size, 1), step)]

    def note_summed(self, chunk: slice) -> None:
        self.ahead[chunk.start] = chunk.stop
        while self.ready in self.ahead:
            self.ready = self.ahead.pop(self.ready)


class Reduction:
    """Runs one node's all-reduces, one at a time, and serves `reduce`.

    Args:
      is_member: Only members' calls may wait. Others are told to retry, which holds no resources.
      wait_s: The timeout for one chunk from one peer.
    """

    def __init__(
        self,
        me: PeerID,
        caller: Caller,
        codec: ComputeThread,
        *,
        is_member: Callable[[PeerID], bool],
        microbatches: int,
        wait_s: float,
    ) -> None:
        self._me = me
        self._caller = caller
        self._codec = codec
        self._is_member = is_member
        self._microbatches = microbatches
        self._wait_s = wait_s
        self._exchange: _Exchange | None = None
        self._decided = -1
        self._changed = Changes()
        self.bytes_received = 0
        self.progress_bytes = 0
        """The bytes received or hashed for the next record."""

    def contributes(self, asked: StartReduce) -> bool:
        return self._me in asked.contributors

    def decided(self, index: int) -> None:
        """End the all-reduce for the decided record `index`. Its input gradient may change from now on."""
        self._decided = max(self._decided, index)
        self._exchange = None
        self.progress_bytes = 0
        self._changed.notify()

    async def reduce(
        self, asked: StartReduce, gradient: Tensor, note: OnContribution = lambda *_: None
    ) -> ReducedGradient:
        """All-reduce with the group, and return the mean gradient.

        Args:
          gradient: The (n,) local sum over counted microbatches. It is only read, and must not change before `decided`.
        Raises:
          ReductionFailedError: Names the peer that could not deliver.
        """
        parts = part_slices(gradient.numel(), len(asked.group))
        mine = asked.group.index(self._me)
        own = gradient[parts[mine]]
        is_sum = asked.contributors == (self._me,)
        summed = own if is_sum else own.new_empty(own.shape)
        self._exchange = exchange = _Exchange(asked, gradient, parts, summed)
        exchange.ready = own.numel() if is_sum else 0
        self._changed.notify()
        if not is_sum:
            await _windowed(partial(self._sum_chunk, exchange, mine, note), exchange.chunks(mine))
        mean = gradient.new_empty(gradient.shape)

        async def pull_chunk(part: int, chunk: slice) -> None:
            total = await self._pull(exchange, asked.group[part], part, chunk, summed=True)
            await self._codec.run_own(self._divide, total, mean[parts[part]][chunk])

        async def pull_part(part: int) -> None:
            await _windowed(partial(pull_chunk, part), exchange.chunks(part))

        await _together(pull_part, [part for part in range(len(parts)) if part != mine])
        await self._codec.run_own(self._divide, summed, mean[parts[mine]])
        return ReducedGradient(asked.index, asked.ballot, mean, *await self._hash_and_norm(mean))

    async def _sum_chunk(
        self, exchange: _Exchange, mine: int, note: OnContribution, chunk: slice
    ) -> None:
        contributors = exchange.asked.contributors
        contributions = {self._me: exchange.gradient[exchange.parts[mine]][chunk]}

        async def pull(peer: PeerID) -> None:
            contributions[peer] = await self._pull(exchange, peer, mine, chunk, summed=False)

        def add() -> None:
            exchange.summed[chunk].copy_(reduce_part([contributions[p] for p in contributors]))
            for peer in others:
                note(peer, contributions[peer], exchange.parts[mine].start + chunk.start)

        others = [peer for peer in contributors if peer != self._me]
        await _together(pull, others)
        await self._codec.run_own(add)
        exchange.note_summed(chunk)
        self._changed.notify()

    def _divide(self, total: Tensor, mean: Tensor) -> None:
        torch.div(total, self._microbatches, out=mean)

    async def _hash_and_norm(self, mean: Tensor) -> tuple[bytes, float]:
        digest = hashlib.sha256()
        squares = []

        def add(block: Tensor) -> None:
            digest.update(bytes_of(block))
            squares.append(squared_norm(block))

        for block in torch.split(mean, _BLOCK):
            await self._codec.run_own(add, block)
            self.progress_bytes += block.nbytes
        return digest.digest(), math.fsum(squares)

    async def _pull(
        self, exchange: _Exchange, peer: PeerID, part: int, chunk: slice, *, summed: bool
    ) -> Tensor:
        """Get one chunk from one peer. Raises ReductionFailedError."""
        asked = exchange.asked
        like = exchange.gradient[exchange.parts[part]]
        count = chunk.stop - chunk.start
        try:
            if count < like.numel():
                call = ChunkCall(
                    index=asked.index,
                    ballot=asked.ballot,
                    part=part,
                    summed=summed,
                    start=chunk.start,
                    count=count,
                )
                return await self._receive(peer, REDUCE_CHUNK, call, spec_of(like[chunk]))
            whole = PartCall(index=asked.index, ballot=asked.ballot, part=part, summed=summed)
            return await self._receive(peer, REDUCE, whole, spec_of(like))
        except CALL_FAILURES as error:
            raise ReductionFailedError(peer, str(error)) from error

    async def _receive(
        self, peer: PeerID, rpc: Rpc[CallT, None], call: CallT, spec: TensorSpec
    ) -> Tensor:
        answer = await self._ask(peer, rpc, call)
        with self._caller.guard.blaming(peer):
            if len(answer.tensors) != 1:
                raise RemoteProtocolError("a part is one tensor", peer)
            self.bytes_received += spec.byte_count
            self.progress_bytes += spec.byte_count
            return await self._codec.run_own(tensor_untrusted, answer.tensors[0], spec, "the part")

    async def _ask(self, peer: PeerID, rpc: Rpc[CallT, None], call: CallT) -> Response[None]:
        """Call a peer, retrying while it has not started the all-reduce."""
        deadline_s = trio.current_time() + self._wait_s
        while True:
            left_s = max(0.0, deadline_s - trio.current_time())
            try:
                return await rpc.exchange(self._caller, peer, call, timeout_s=left_s)
            except CallError as error:
                if error.code != "busy" or left_s <= _NOT_BEGUN_S:
                    raise
            await trio.sleep(_NOT_BEGUN_S)

    # --- serving ---

    @REDUCE.handler
    async def answer(self, incoming: Incoming, call: PartCall) -> Answer:
        """Answer one call of the `reduce` service, once its data is there."""
        return await self._answer(incoming, call)

    @REDUCE_CHUNK.handler
    async def answer_chunk(self, incoming: Incoming, call: ChunkCall) -> Answer:
        """Answer one call of the `reduce-chunk` service, once its data is there."""
        return await self._answer(incoming, call)

    async def _answer(self, incoming: Incoming, call: PartCall) -> Answer:
        if not self._is_member(incoming.peer):
            raise Refusal("busy", "not a member, as far as this node knows", _NOT_BEGUN_S)
        with trio.move_on_after(self._wait_s):
            while True:
                part = self._part_now(call, incoming.peer)
                if part is not None:
                    return Answer(None, (to_wire(part),))
                await self._changed.wait()
        raise Refusal("busy", "this member has not started that reduction", _NOT_BEGUN_S)

    def _part_now(self, call: PartCall, peer: PeerID) -> Tensor | None:
        """Return the requested data, or None if it is not ready. Raises Refusal."""
        if call.index <= self._decided:
            raise Refusal("step-passed", "that record is decided")
        exchange = self._exchange
        if exchange is None:
            return None
        asked = exchange.asked
        if asked.ballot > call.ballot and asked.index == call.index:
            raise Refusal("step-passed", "that record is reduced under a later ballot")
        if (asked.index, asked.ballot) != (call.index, call.ballot):
            return None
        if peer not in asked.group or call.part >= len(asked.group):
            raise Refusal("bad-request", "not in this group, or no such part")
        part = exchange.gradient[exchange.parts[call.part]]
        start, count = (call.start, call.count) if isinstance(call, ChunkCall) else (0, len(part))
        stop = start + count
        if stop > len(part) or count * part.element_size() > WHOLE_PART_BYTES_MAX:
            raise Refusal("bad-request", "outside the part, or too large for one frame")
        if not call.summed and not self.contributes(asked):
            raise Refusal("bad-request", "this member has no gradient to contribute")
        if not call.summed:
            return part[start:stop]
        if asked.group[call.part] != self._me:
            raise Refusal("bad-request", f"part {call.part} is not this member's")
        return exchange.summed[start:stop] if stop <= exchange.ready else None


async def _windowed(job: Callable[[slice], Awaitable[None]], chunks: Sequence[slice]) -> None:
    """Run the job for the first chunk, which waits for the peers to start, and then for several at a time."""
    remaining = iter(chunks)
    await job(next(remaining))

    async def work(_: int) -> None:
        for chunk in remaining:
            await job(chunk)

    await _together(work, range(min(_WINDOW, len(chunks) - 1)))


async def _together(job: Callable[[T], Awaitable[None]], items: Sequence[T]) -> None:
    """Run the job for all items concurrently. The first failure cancels the others, and is raised unwrapped."""
    failures: list[ReductionFailedError] = []

    async def attempt(item: T, scope: trio.CancelScope) -> None:
        try:
            await job(item)
        except ReductionFailedError as error:
            failures.append(error)
            scope.cancel()

    async with trio.open_nursery() as nursery:
        for item in items:
            nursery.start_soon(attempt, item, nursery.cancel_scope)
    if failures:
        raise failures[0]
