"""Fault-tolerant all-reduce: `Averager` forms a group for a round, and averages a vector within it.

`protocols.averaging` makes the decisions, and this shell holds the vectors. Encoding, summing and
hashing run on the codec thread, so the event loop never waits for torch.

    members' messages --> Averaging --effects--> an exchange (`exchange`), or a fetch (`fetching`)
                          Averaging --effects--> messages, and the result for the caller of `average`
"""

from __future__ import annotations

import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Any, Final, assert_never

import torch
import trio
from torch import Tensor

from murmura.protocols.averaging.averaging import Averaging
from murmura.protocols.averaging.calls import CallMessage, ChunkCall, MeanCall
from murmura.protocols.averaging.events import (
    AveragingEffect,
    AveragingEvent,
    ExchangeFailed,
    FetchMean,
    ForgetRound,
    Gathering,
    MeanReady,
    Phases,
    ResumeExchange,
    RoundAborted,
    RoundCancelled,
    RoundFinished,
    RoundWanted,
    StartExchange,
)
from murmura.protocols.averaging.messages import Member, Message
from murmura.protocols.averaging.settings import AveragingSpec
from murmura.protocols.averaging.uploads import Upload
from murmura.protocols.core import (
    Blame,
    ContactsFound,
    LookForContacts,
    PeerDown,
    Received,
    Send,
    Tick,
)
from murmura.protocols.errors import LocalProtocolError, RemoteProtocolError
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.averaging.codecs import CODECS, BlockCodec, Codec, codec_of_means
from murmura.swarm.runtime.averaging.commitments import Committer, OwnUpdate
from murmura.swarm.runtime.averaging.encoded import EncodedVector, Vector
from murmura.swarm.runtime.averaging.exchange import (
    IN_FLIGHT_ALL,
    Chunks,
    Exchange,
    ExchangeFailedError,
    Mean,
    layout_of,
)
from murmura.swarm.runtime.averaging.fetching import fetch_mean
from murmura.swarm.runtime.averaging.inputs import Inputs
from murmura.swarm.runtime.averaging.rpcs import AVERAGING
from murmura.swarm.runtime.averaging.tools import Bytes, Chunk, Combine, Tools
from murmura.swarm.runtime.calls import Answer, Caller, Incoming, Refusal
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.guard import MinimumRate
from murmura.swarm.runtime.driver import Driver
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.finite import is_finite
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

CHUNK_ELEMENTS: Final = 1 << 19
"""Elements per call: 2 MB of float32, small enough that summing overlaps with sending."""
_ALL_HOLD_SHARE: Final = 0.1
"""How long to wait for the others to hold the mean, as a share of the round: about a copy's time."""
_DIAL_S: Final = 10.0
_SLOW_BYTES_PER_S: Final = 1 << 17
"""The bandwidth assumed for the first exchange, which includes connecting through NATs."""
_PACE: Final = MinimumRate(rate_min=_SLOW_BYTES_PER_S / (2 * IN_FLIGHT_ALL))
"""A member's calls and responses all share its link."""
_NOT_BEGUN_S: Final = 15.0
"""How long a member's chunk is held for an exchange that has not started here."""


class RoundAbortedError(Exception):
    """The round produced no mean, and nothing has changed.

    Attributes:
      newest: the version that most other peers are known to have.
      begun: other peers may still count our vector, so this version cannot be requested again.
    """

    def __init__(self, reason: str, *, newest: int, begun: bool) -> None:
        super().__init__(f"the round was aborted: {reason}")
        self.reason = reason
        self.newest = newest
        self.begun = begun


class NotFiniteError(RoundAbortedError):
    """The vector has infinite or NaN values."""

    def __init__(self, version: int) -> None:
        super().__init__("the local vector is not finite", newest=version, begun=False)


@dataclass(frozen=True, slots=True, kw_only=True)
class Averaged:
    """The result of a round, which is identical at all members that finish it."""

    mean: Tensor
    """(n,) float32, owned by the caller. Empty if `encoded` holds it."""
    encoded: EncodedVector | None = None
    group: tuple[PeerID, ...]
    """The members whose vectors are in the mean, in PeerID order."""
    weights: tuple[float, ...]
    """Their weights."""
    left_out: tuple[PeerID, ...]
    """The round's other members."""
    attempts: int
    bytes_sent: int
    bytes_received: int
    """This node's payload in all attempts, without framing."""
    seconds: Phases
    notes: tuple[bytes, ...] = ()
    """Their notes, in the order of `group`."""
    shards: tuple[slice, ...] = ()
    """The ranges of `summed` in the vector's order: one per member, unless some have `departed`."""
    summed: tuple[tuple[slice, ...], ...] = ()
    """The ranges of the mean that each member reduced."""
    departed: tuple[PeerID, ...] = ()
    """Those of `left_out` that left during the exchange. Sums from before then have their values."""
    waited_s: float = 0.0
    """The estimated time that was lost to members with slower links, or to a thorough test."""
    chunks: tuple[Chunk, ...] = ()
    """The mean as it was sent, unless that was in float32."""
    inputs: Inputs | None = None
    """The members' inputs to our shard; see `Averager.bounding`."""

    @property
    def vector(self) -> Vector:
        return self.encoded or self.mean

    @property
    def members(self) -> tuple[Member, ...]:
        said = zip(self.group, self.weights, self.notes, strict=True)
        return tuple(Member(peer, weight, 0.0, note) for peer, weight, note in said)


@dataclass(slots=True)
class _Wanted:
    """A round that a local caller is waiting for."""

    tools: Tools
    vector: Tensor
    version: int
    weight: float
    values: Tensor | None
    """(n,) float32, the buffer for the first exchange's mean. A retry allocates its own."""
    done: trio.Event = field(default_factory=trio.Event)
    result: Averaged | RoundAbortedError | None = None
    held: _Held | None = None


@dataclass(slots=True)
class _Held:
    """The data of one round, kept until ForgetRound."""

    key: str
    version: int
    exchange: Exchange | None = None
    mean: Mean | None = None
    received: Chunks = field(default_factory=dict)
    """What a stopped exchange had of the mean that is being fetched."""
    upload: Upload | None = None
    scope: trio.CancelScope | None = None
    given_up: bool = False
    forgotten: trio.Event = field(default_factory=trio.Event)
    count: Bytes = field(default_factory=Bytes)


class Averager:
    """Averages vectors with the other peers of a run.

    Args:
      codec: a codec, or its name in `swarm.runtime.averaging.codecs.CODECS`, the same at all peers.
      clips: clip outlying vectors before averaging (`swarm.runtime.averaging.clipping`). The same at all
        peers.
      committer: makes members sign their vectors. Either all peers of the run have one, or none.
      bandwidth: returns our link's nominal bytes per second before each round. We state less if our
        upload was measured to be slow (`protocols.averaging.uploads`), and reduce a smaller shard.
        0 means unknown, and makes the shards equal. With a committer we always state 0, so that no
        member can claim a larger shard.
      bandwidth_max: members that state more are left out.
      look: requests a DHT lookup, whose result is passed to `found`.
      compact: a large mean may be returned as `Averaged.encoded`, to save memory.
      bounded: shards have a maximum size, and clipping keeps the weights of `bounding`. The same at
        all peers, so it is off in runs that earlier releases can join.
      combine: replaces the mean of a chunk, unless it returns None.
      gathers: all-gather instead: the "mean" is the concatenation of the members' vectors, and
        stays encoded. Needs a codec that is not direct, and no committer.
    """

    def __init__(
        self,
        me: PeerID,
        caller: Caller,
        codec_thread: ComputeThread,
        *,
        spec: AveragingSpec | None = None,
        codec: str | Codec = "float32",
        clips: bool = False,
        committer: Committer | None = None,
        rng: random.Random,
        look: Callable[[], None] = lambda: None,
        bandwidth: Callable[[], float] = lambda: 0.0,
        bandwidth_max: float = math.inf,
        chunk_elements: int = CHUNK_ELEMENTS,
        compact: bool = False,
        bounded: bool = False,
        combine: Combine | None = None,
        gathers: bool = False,
    ) -> None:
        spec = spec or AveragingSpec()
        if committer is not None or gathers:  # audits and concatenation need one fixed group
            spec = replace(spec, resumes=False)
        self._resumes = spec.resumes
        self.core = Averaging(me, spec, rng=rng, bandwidth_max=bandwidth_max)
        self._me = me
        self._caller = caller
        self._look = look
        self._tools = Tools(
            caller,
            codec_thread,
            CODECS[codec] if isinstance(codec, str) else codec,
            chunk_elements,
            clips,
            committer,
            spec.exchange_ceiling_s,
            compact,
            bounded,
            combine,
            gathers,
            spec.regroup_s,
        )
        self._bounds: dict[str, Callable[[Sequence[Member]], Inputs]] = {}
        self._wanted: dict[str, _Wanted] = {}
        self._held: dict[bytes, _Held] = {}
        self._last: dict[str, Averaged] = {}
        """By key: the last round's result, without its tensors."""
        self._changed = Changes()
        self._bandwidth = bandwidth
        self._speeds: dict[str, float] = {}
        """By key: the latest `Upload.speed`."""
        self._gathering: Gathering | None = None
        self._nursery: trio.Nursery | None = None
        self._driver: Driver[AveragingEvent] = Driver(
            handle=self._dispatch, wake_at_s=lambda: self.core.wake_at_s
        )
        self.limits = Limits(body_bytes_max=5 * chunk_elements, tensors_max=2)
        """The size limit of a request or response: one chunk."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled. This peer also serves as the rendezvous peer of others' rounds."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            if self._tools.committer is not None:
                await nursery.start(self._tools.committer.run)
            for effect in self.core.start(trio.current_time()):
                self._perform(effect)
            task_status.started()
            await self._driver.run()

    def wire(self) -> Mapping[str, Endpoint]:
        """Return the services that peers call."""
        committer = self._tools.committer
        wire = AVERAGING.serve(self.answer, limits_for=lambda peer: self.limits, pace=_PACE)
        return wire if committer is None else {**wire, **committer.wire(self.limits)}

    def found(self, peers: Sequence[PeerID]) -> None:
        """Update the peers that may take part, as listed in the DHT."""
        self._driver.feed(ContactsFound(trio.current_time(), tuple(peers)))

    def expect(self, gathering: Gathering) -> None:
        """Set which peers a group waits for, and for how long."""
        if gathering != self._gathering:
            self._gathering = gathering
            self.core.expect(gathering)
            self._driver.feed(Tick(trio.current_time()))

    @contextmanager
    def bounding(self, key: str, inputs: Callable[[Sequence[Member]], Inputs]) -> Iterator[None]:
        """Within this block, `inputs` is called for each exchange of a key and bounds our shard."""
        self._bounds[key] = inputs
        try:
            yield
        finally:
            del self._bounds[key]

    def suspect_mean(self, key: str) -> None:
        """Report that the latest mean was rejected; see `protocols.averaging.caution`."""
        self.core.caution[key].suspect_mean()

    def lost(self, peer: PeerID) -> None:
        """Report that the transport cannot reach a peer."""
        self._driver.feed(PeerDown(trio.current_time(), peer))

    def detail(self) -> dict[str, Any]:
        """Return the status of each key."""
        now_s = trio.current_time()
        return {
            key: account.shown(now_s) | {"last": _shown(self._last.get(key))}
            for key, account in self.core.accounts.items()
        }

    async def average(
        self,
        key: str,
        version: int,
        vector: Tensor,
        weight: float = 1.0,
        *,
        common: bytes = b"",
        spare: Tensor | None = None,
        note: bytes = b"",
        codec: BlockCodec | None = None,
    ) -> Averaged:
        """Average a vector with the peers that request the same round, one at a time per key.

        Args:
          key: what is averaged; all peers' vectors of a key have one length.
          version: must exceed every version whose round has started here under this key.
          vector: (n,) float32. Must not change before this returns or raises.
          weight: more than 0, at most `AveragingSpec.weight_max`.
          common: only peers with the same value form a group.
          spare: (n,) float32, an unused buffer such as an earlier mean. It may receive the new
            mean, which saves an allocation.
          note: delivered to the whole group, in `Averaged.notes`.
          codec: replaces the averager's own `BlockCodec` in this round.
        Raises:
          RoundAbortedError: nothing was averaged, and nothing changed.
          NotFiniteError: the vector is not finite, and was not sent.
        """
        if str(vector.dtype) != "torch.float32" or vector.dim() != 1:
            raise LocalProtocolError("only a float32 vector can be averaged")
        if key in self._wanted:
            raise LocalProtocolError(f"a round of {key} is already in progress")
        tools = replace(self._tools, codec=codec) if codec else self._tools
        if not await tools.codec_thread.run_own(lambda: all(map(is_finite, spool.blocks(vector)))):
            raise NotFiniteError(version)
        layout = layout_of(vector.numel(), tools.codec, tools.chunk_elements, common=common)
        wanted = self._wanted[key] = _Wanted(
            tools, vector.detach(), version, weight, self._usable(spare, vector)
        )
        try:
            now_s = trio.current_time()
            expected_s = _DIAL_S + 2 * vector.nbytes / _SLOW_BYTES_PER_S
            codecs = tools.codec, codec_of_means(tools.codec)
            wire_bytes = sum(
                spec.byte_count for codec in codecs for spec in codec.specs(len(vector))
            )
            self._driver.feed(
                RoundWanted(
                    now_s,
                    key,
                    version,
                    layout,
                    float(weight),
                    self._stated_bandwidth(key),
                    expected_s,
                    note,
                    slowest_s=wire_bytes / _SLOW_BYTES_PER_S,
                )
            )
            await wanted.done.wait()
        finally:
            if not wanted.done.is_set():
                self._driver.feed(RoundCancelled(trio.current_time(), key))
                self._give_up(key, version)
            self._wanted.pop(key, None)
        result = wanted.result
        if isinstance(result, RoundAbortedError):
            raise result
        assert result is not None
        return await self._owned(result, wanted)

    def _stated_bandwidth(self, key: str) -> float:
        if self._tools.committer is not None:
            return 0.0
        speed = 1.0 if self.core.caution[key].is_strict else self._speeds.get(key, 1.0)
        return speed * self._bandwidth()

    def _usable(self, spare: Tensor | None, vector: Tensor) -> Tensor | None:
        """Return a buffer for the mean: `spare`, unless it is still served or a committer keeps means."""
        means = (held.mean.values for held in self._held.values() if held.mean)
        served = {mean.data_ptr() for mean in means if isinstance(mean, Tensor)}
        if spare is None or spare.data_ptr() in served or self._tools.committer is not None:
            return self._tools.memory_for_mean(len(vector))
        if (spare.shape, spare.dtype) != (vector.shape, vector.dtype) or not spare.is_contiguous():
            raise LocalProtocolError("spare memory must match the averaged vector")
        return spare

    async def _owned(self, result: Averaged, wanted: _Wanted) -> Averaged:
        """Return the result in memory that is no longer served to other members.

        Usually all hold the mean within milliseconds. Otherwise the caller gets a copy.
        """
        held = wanted.held
        assert held is not None
        if not self._tools.codec.direct:
            return result
        with trio.move_on_after(_ALL_HOLD_SHARE * result.seconds.averaging_s):
            await held.forgotten.wait()
        if held.forgotten.is_set():
            return result
        mean = await self._tools.codec_thread.run_own(result.mean.clone)
        return replace(result, mean=mean)

    # --- events and effects ---

    def _dispatch(self, event: AveragingEvent) -> None:
        for effect in self.core.handle(event):
            self._perform(effect)

    def _perform(self, effect: AveragingEffect) -> None:
        match effect:
            case Send(peer, message):
                self._send(peer, message)
            case StartExchange():
                self._begin(effect)
            case ResumeExchange():
                self._resume(effect)
            case FetchMean():
                self._start(effect, self._fetch, effect)
            case RoundFinished():
                self._finish(effect)
            case RoundAborted():
                self._abort(effect)
            case ForgetRound(round_id):
                self._forget(round_id)
            case LookForContacts():
                self._look()
            case Blame(peer, reason):
                self._caller.guard.fault(peer, RemoteProtocolError(reason, peer))
            case _:
                assert_never(effect)

    def _send(self, peer: PeerID, message: Any) -> None:
        if peer == self._me:
            self._driver.feed(Received(trio.current_time(), peer, message))
        else:
            AVERAGING.tell(self._caller, peer, message)

    def _start(
        self, effect: StartExchange | FetchMean, job: Callable[..., Awaitable[None]], *args: Any
    ) -> None:
        """Start a job for a round, and cancel its previous one."""
        held = self._held.setdefault(effect.round_id, _Held(effect.key, effect.version))
        if held.scope is not None:
            held.scope.cancel()
        held.scope = trio.CancelScope()
        assert self._nursery is not None
        self._nursery.start_soon(self._within, held.scope, job, held, *args)

    async def _within(
        self, scope: trio.CancelScope, job: Callable[..., Awaitable[None]], *args: Any
    ) -> None:
        with scope:
            await job(*args)

    def _stop(self, held: _Held) -> None:
        if held.scope is not None:
            held.scope.cancel()
        self._drop_exchange(held)
        held.received = {}

    def _drop_exchange(self, held: _Held) -> None:
        self._learn_upload(held)
        if held.exchange is not None:
            held.exchange.stop()
            held.exchange = None

    def _learn_upload(self, held: _Held) -> None:
        """Take a round's first measurement. One that was too slow for its group has one too."""
        if held.upload is None and held.exchange and (upload := held.exchange.upload):
            held.upload = upload
            self._speeds[held.key] = upload.speed
            if upload.speed < 1:
                log.info("slow upload: key=%s share_of_usual=%.2f", held.key, upload.speed)

    def _inputs(self, effect: StartExchange | ResumeExchange) -> Inputs | None:
        return self._bounds[effect.key](effect.members) if effect.key in self._bounds else None

    def _begin(self, effect: StartExchange) -> None:
        wanted = self._wanted[effect.key]
        held = self._held.setdefault(effect.round_id, _Held(effect.key, effect.version))
        values = wanted.values
        wanted.values = None
        if values is None:
            values = self._tools.memory_for_mean(len(wanted.vector))
        self._stop(held)
        exchange = Exchange(
            wanted.tools,
            self._me,
            effect,
            wanted.vector,
            values=values,
            count=held.count,
            inputs=self._inputs(effect),
        )
        self._start(effect, self._exchange, exchange)
        held.exchange = exchange
        self._changed.notify()

    def _resume(self, effect: ResumeExchange) -> None:
        exchange = self._held[effect.round_id].exchange
        assert exchange is not None
        self._start(exchange.effect, self._exchange, exchange)
        exchange.resume(effect, self._wanted[effect.key].vector, self._inputs(effect))
        self._changed.notify()

    async def _exchange(self, held: _Held, exchange: Exchange) -> None:
        effect = exchange.effect
        try:
            mean = await exchange.run(self._nursery if self._resumes else None)
        except ExchangeFailedError as error:
            log.info("exchange failed: key=%s version=%d %s", effect.key, effect.version, error)
            self._failed(effect, error.peer)
            return
        await self._ready(held, effect.round_id, mean)

    async def _fetch(self, held: _Held, effect: FetchMean) -> None:
        if held.exchange is not None and held.exchange.effect.exchange == effect.exchange:
            await held.exchange.drain()
        await trio.lowlevel.checkpoint_if_cancelled()
        if held.exchange is not None:
            held.received = held.exchange.received()
            self._drop_exchange(held)
        wanted = self._wanted[effect.key]
        own = None
        if self._tools.committer is not None and not effect.decided:
            own = OwnUpdate(wanted.vector, wanted.weight, effect.members)
        try:
            mean = await fetch_mean(
                wanted.tools, effect, len(wanted.vector), held.count, own, held.received
            )
        except ExchangeFailedError as error:
            log.info("mean not fetched: key=%s version=%d %s", effect.key, effect.version, error)
            self._failed(effect, error.peer)
            return
        await self._ready(held, effect.round_id, mean)

    def _failed(self, effect: StartExchange | FetchMean, peer: PeerID) -> None:
        now_s = trio.current_time()
        self._driver.feed(ExchangeFailed(now_s, effect.round_id, effect.exchange, peer))

    async def _ready(self, held: _Held, round_id: bytes, mean: Mean) -> None:
        # Waiting for the codec thread is not cancellable, so this job may be obsolete by now.
        await trio.lowlevel.checkpoint_if_cancelled()
        held.mean = mean
        held.received = {}
        self._learn_upload(held)
        now_s = trio.current_time()
        self._driver.feed(MeanReady(now_s, round_id, mean.exchange, mean.digests))

    def _finish(self, done: RoundFinished) -> None:
        held = self._held[done.round_id]
        wanted = self._wanted[done.key]
        assert held.mean is not None
        if held.exchange is not None and held.exchange.effect.exchange != held.mean.exchange:
            self._stop(held)
        log.info(
            "averaged: key=%s version=%d members=%d attempts=%d seconds=%.3f",
            done.key,
            done.version,
            len(done.members),
            done.attempts,
            done.phases.averaging_s,
        )
        values = held.mean.values
        inputs = None
        if held.exchange is not None:  # it outlives the round, and must not keep the inputs
            inputs = held.exchange.inputs
            held.exchange.inputs = None
        wanted.result = Averaged(
            mean=values if isinstance(values, Tensor) else torch.empty(0),
            encoded=None if isinstance(values, Tensor) else values,
            group=tuple(member.peer for member in done.members),
            weights=tuple(member.weight for member in done.members),
            notes=tuple(member.note for member in done.members),
            left_out=done.left_out,
            attempts=done.attempts,
            bytes_sent=held.count.sent,
            bytes_received=held.count.received,
            seconds=done.phases,
            shards=held.mean.shards,
            chunks=() if self._tools.codec.direct else held.mean.in_order,
            summed=held.mean.summed,
            departed=done.departed,
            waited_s=held.upload.waited_share * done.phases.averaging_s if held.upload else 0.0,
            inputs=inputs,
        )
        self._last[done.key] = replace(
            wanted.result, mean=torch.empty(0), encoded=None, inputs=None, chunks=()
        )
        wanted.held = held
        wanted.done.set()
        if self._tools.committer is not None:
            self._tools.committer.agreed(done.round_id, done.exchange, wanted.result.mean)

    def _abort(self, effect: RoundAborted) -> None:
        log.info(
            "round aborted: key=%s version=%d reason=%s", effect.key, effect.version, effect.reason
        )
        self._give_up(effect.key, effect.version)
        wanted = self._wanted[effect.key]
        wanted.result = RoundAbortedError(effect.reason, newest=effect.newest, begun=effect.begun)
        wanted.done.set()

    def _give_up(self, key: str, version: int) -> None:
        """Stop sending a round's vector, because the caller may now change it."""
        for held in self._held.values():
            if (held.key, held.version) == (key, version):
                self._stop(held)
                held.given_up = True
        self._changed.notify()

    def _forget(self, round_id: bytes) -> None:
        held = self._held.pop(round_id, None)
        if held is not None:
            self._stop(held)
            held.forgotten.set()

    # --- requests from members ---

    @AVERAGING.handler
    async def answer(self, incoming: Incoming, call: CallMessage | Message) -> Answer:
        """Handle one request or one-way message of the service `averaging`."""
        match call:
            case ChunkCall():
                exchange = await self._exchange_of(call)
                incoming.timeout.deadline += self._tools.stall_s  # it waits for the slowest member
                return Answer(*await exchange.answer(incoming.peer, call, incoming.tensors))
            case MeanCall():
                return self._chunk_of_mean(call)
            case _:
                self._driver.feed(Received(trio.current_time(), incoming.peer, call))
                return Answer()

    async def _exchange_of(self, call: ChunkCall) -> Exchange:
        """Return the exchange of a call, and wait for it if it has not started here yet."""
        with trio.move_on_after(_NOT_BEGUN_S):
            while True:
                held = self._held.get(call.round_id)
                exchange = held.exchange if held is not None else None
                if exchange is not None and call.exchange in exchange.attempts:
                    return exchange
                if exchange is not None and exchange.effect.exchange > call.exchange:
                    raise Refusal("overtaken", "this round has moved to a later attempt")
                gone = held.given_up if held is not None else not self.core.knows(call.round_id)
                if gone:
                    raise Refusal("not-here", "this peer is not in that round")
                await self._changed.wait()
        raise Refusal("busy", "this exchange has not started here")

    def _chunk_of_mean(self, call: MeanCall) -> Answer:
        held = self._held.get(call.round_id)
        mean = held.mean if held is not None else None
        if mean is None or mean.exchange != call.exchange:
            raise Refusal("not-here", "this peer does not hold that mean")
        if call.part >= len(mean.chunks) or call.chunk >= len(mean.chunks[call.part]):
            raise RemoteProtocolError("there is no such chunk")
        return Answer(mean.signatures.get(call.part), mean.chunks[call.part][call.chunk])


def _shown(last: Averaged | None) -> dict[str, Any] | None:
    """Summarize a round for the status."""
    if last is None:
        return None
    seconds = last.seconds
    return {
        "members": len(last.group),
        "left_out": len(last.left_out),
        "attempts": last.attempts,
        "bytes_sent": last.bytes_sent,
        "bytes_received": last.bytes_received,
        "gathering_s": round(seconds.gathering_s, 3),
        "agreeing_s": round(seconds.agreeing_s, 3),
        "averaging_s": round(seconds.averaging_s, 3),
    }
