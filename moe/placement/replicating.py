"""Replicates popular or under-replicated experts: the I/O shell of `protocols.moe.replicas`.

A replica starts from a host-signed snapshot, serves the same calls in the host's generation and
steps independently. Every few seconds it sends its parameters to the host, which blends them into
its own and returns the result. Optimizer moments are not shared.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Final, Protocol, assert_never

import torch
import trio
from torch import Tensor

from murmura.moe.calls.peer import ExpertPeer
from murmura.moe.calls.rpcs import AVERAGE
from murmura.moe.calls.server import Expert
from murmura.protocols.core import DrainWanted
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.dispatch import NORM_FACTOR
from murmura.protocols.moe.messages import (
    Average,
    Averaged,
    Message,
    ReplicaOver,
    ReplicaWanted,
    SnapshotOffer,
    Taken,
    uid_untrusted,
)
from murmura.protocols.moe.replicas import (
    Appoint,
    Appointed,
    AverageAsked,
    AverageOver,
    AverageWith,
    Effect,
    Event,
    Measured,
    Name,
    Offered,
    RefuseReplica,
    Release,
    Released,
    Replicas,
    Replicate,
    Replicated,
    RightfulSeen,
    StopServing,
)
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord
from murmura.protocols.wire.replies import ErrorCode
from murmura.swarm.runtime.calls import (
    CALL_FAILURES,
    Answer,
    Caller,
    CallError,
    Incoming,
    Refusal,
    WireTensor,
)
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.state.transfer import FetchedState, FetchError
from murmura.swarm.runtime.tensors.wire import from_wire, to_wire

log = logging.getLogger(__name__)

MEASURED_EVERY_S: Final = 1.0
_SMOOTHED: Final = 0.2
"""Smoothing factor: the latest second's weight in an expert's share of compute time."""
_REPLICA_S: Final = 30.0
"""Time allowed for a replica to fetch and build the expert."""
_RELEASE_S: Final = 3.0


class Copies(Protocol):
    """The interface that replication needs from the node's keeper."""

    async def signed_snapshot(self, uid: ExpertUID) -> SnapshotOffer | None:
        """Return the newest state of an expert that we host, signed, and ready to be fetched."""
        ...

    async def fetched(
        self, uid: ExpertUID, offer: SnapshotOffer, donors: Sequence[PeerID]
    ) -> FetchedState:
        """Fetch a snapshot. Raises FetchError, RemoteProtocolError."""
        ...

    def build(self, uid: ExpertUID, generation: int, state: Mapping[str, Tensor] | None) -> Expert:
        """Build an expert. On the compute thread."""
        ...

    async def ask(
        self, peer: PeerID, message: Message, *, deadline_s: float
    ) -> Message | ErrorCode | None:
        """Call the `experts` service. Return the response, a refusal's code, or None if there is neither."""
        ...

    def status(self) -> tuple[Mapping[ExpertUID, int], Mapping[PeerID, int], int]:
        """Return our experts with their generations, other nodes' spare capacities, and our own."""
        ...

    def announce(self) -> None:
        """Announce our experts and their replicas again."""
        ...


class ReplicaPlacing:
    """Manages the replicas of this node's experts and the replicas it serves for other hosts.

    Args:
      core: Makes the decisions.
      copies: Snapshots of the node's experts.
    """

    def __init__(
        self,
        core: Replicas,
        copies: Copies,
        peer: ExpertPeer,
        *,
        caller: Caller,
        compute: ComputeThread,
    ) -> None:
        self.core = core
        self._copies = copies
        self._peer = peer
        self._caller = caller
        self._compute = compute
        self.named: Mapping[ExpertUID, tuple[PeerID, ...]] = {}
        """The replicas of each of our experts."""
        self._shares: dict[ExpertUID, float] = {}
        self._seconds: dict[ExpertUID, float] = {}
        self._rows: dict[tuple[ExpertUID, int, PeerID], int] = {}
        """Rows that an expert here had trained on when it was last averaged with this peer."""
        self._offers: dict[ExpertUID, tuple[trio.Event, list[bool]]] = {}
        self._releases: set[trio.Event] = set()
        self._nursery: trio.Nursery | None = None
        peer.server.averaging = self.answer_average

    async def run(self, *, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Participate until cancelled."""
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            measured_s = trio.current_time()
            while True:
                await trio.sleep(MEASURED_EVERY_S)
                now_s = trio.current_time()
                own, spare, free = self._copies.status()
                shares = self._measure(own, now_s - measured_s)
                measured_s = now_s
                self.feed(Measured(now_s, own, shares, spare, free))

    def rightful_seen(self, host_records: Mapping[ExpertUID, Sequence[HostRecord]]) -> None:
        """Handle the host records from a DHT lookup."""
        self.feed(RightfulSeen(trio.current_time(), host_records))

    def hosted(self, uid: ExpertUID) -> None:
        """Record that this node now hosts the expert."""
        self.core.forget(uid)

    def drain(self) -> None:
        """Stop serving as a replica, and release our own replicas."""
        self.feed(DrainWanted(trio.current_time()))

    def feed(self, event: Event) -> None:
        """Pass an event to the core and perform its effects."""
        for effect in self.core.handle(event):
            self._perform(effect)

    def _measure(self, own: Mapping[ExpertUID, int], passed_s: float) -> Mapping[ExpertUID, float]:
        for uid in self._shares.keys() - own.keys():
            del self._shares[uid], self._seconds[uid]
        for uid in own:
            expert = self._peer.server.experts.get(uid)
            seconds = expert.stats.seconds if expert is not None else 0.0
            lately = max(0.0, seconds - self._seconds.get(uid, seconds)) / max(passed_s, 1e-9)
            before = self._shares.get(uid, 0.0)
            self._shares[uid] = before + _SMOOTHED * (lately - before)
            self._seconds[uid] = seconds
        return dict(self._shares)

    def _perform(self, effect: Effect) -> None:
        match effect:
            case Appoint():
                self._start(self._appoint, effect)
            case Name(replicas):
                self.named = replicas
                self._copies.announce()
            case Replicate(uid, offer):
                self._start(self._replicate, uid, offer)
            case RefuseReplica(uid):
                self._answer_offer(uid, taken=False)
            case AverageWith(uid, generation, host):
                self._start(self._average, uid, generation, host)
            case StopServing(uid, generation):
                expert = self._peer.server.experts.get(uid)
                if expert is not None and expert.replica and expert.epoch == generation:
                    log.info("replica dropped: expert=%s", uid)
                    self._peer.server.remove(uid)
            case Release(uid, generation, peer):
                self._start(self._release, uid, generation, peer)
            case _:
                assert_never(effect)

    def _start(self, fn: Callable[..., Awaitable[Any]], *args: Any) -> None:
        assert self._nursery is not None
        self._nursery.start_soon(fn, *args)

    async def _release(self, uid: ExpertUID, generation: int, peer: PeerID) -> None:
        over = trio.Event()
        self._releases.add(over)
        try:
            await self._copies.ask(peer, ReplicaOver(str(uid), generation), deadline_s=_RELEASE_S)
        finally:
            self._releases.discard(over)
            over.set()

    async def told(self) -> None:
        """Wait until every notification has been delivered or has failed."""
        await trio.lowlevel.checkpoint()  # include tasks that have just started
        for over in tuple(self._releases):
            await over.wait()

    def released(self, peer: PeerID, message: ReplicaOver) -> None:
        """Handle a release from a host or from a stopping replica. Raises RemoteProtocolError."""
        self.feed(Released(peer, uid_untrusted(message.uid), message.epoch))

    # --- as a host ---

    async def _appoint(self, appoint: Appoint) -> None:
        uid = appoint.uid
        peer = appoint.peer
        offer = await self._copies.signed_snapshot(uid)
        taken = False
        if offer is not None and offer.epoch == appoint.epoch:
            expert = self._peer.server.experts.get(uid)
            rows = expert.stats.backward_rows if expert is not None else 0
            self._rows[uid, appoint.epoch, peer] = rows
            answer = await self._copies.ask(peer, ReplicaWanted(offer), deadline_s=_REPLICA_S)
            taken = isinstance(answer, Taken) and answer.taken
        log.info("replica appointed: expert=%s peer=%s taken=%s", uid, peer, taken)
        self.feed(Appointed(trio.current_time(), appoint, taken))

    async def answer_average(self, incoming: Incoming, message: Average) -> Answer:
        """Blend in a replica's parameters and return the result. Raises Refusal, RemoteProtocolError."""
        uid = uid_untrusted(message.uid)
        generation = message.epoch
        expert = self._peer.server.experts.get(uid)
        ours = expert is not None and not expert.replica and expert.epoch == generation
        if expert is None or not ours or not self.core.is_replica(uid, generation, incoming.peer):
            raise Refusal("not-here", "this node's experts have no such replica")
        if self._peer.server.is_final:
            raise Refusal("busy", "this expert no longer changes", self.core.average_s)
        if expert.frozen:
            raise Refusal("draining", "this expert is being handed over", 1.0)
        if not self.core.admits(uid, incoming.peer, trio.current_time()):
            raise Refusal("busy", "too soon after the previous average", self.core.average_s)
        theirs = _flat_untrusted(incoming.tensors, expert)
        try:
            mean = await self._compute.run_own(
                self._blend, expert, theirs, message.rows, (uid, generation, incoming.peer)
            )
        except NonFiniteError as error:
            raise RemoteProtocolError("a replica's parameters are not finite") from error
        self.feed(AverageAsked(trio.current_time(), uid, incoming.peer))
        return AVERAGE.answer(Averaged(generation), [to_wire(mean)])

    def _blend(
        self, expert: Expert, theirs: Tensor, rows: int, key: tuple[ExpertUID, int, PeerID]
    ) -> Tensor:
        """On the compute thread. A replica's claimed row count never gives it more weight than the host."""
        own_rows = expert.stats.backward_rows - self._rows.get(key, 0)
        self._rows[key] = expert.stats.backward_rows
        share = min(0.5, rows / (rows + own_rows)) if rows else 0.0
        flat = expert.hosted.flat.detach()
        if not torch.linalg.vector_norm(theirs) <= NORM_FACTOR * torch.linalg.vector_norm(flat):
            raise RemoteProtocolError("a replica's parameters are non-finite or too large")
        return (
            expert.hosted.blend(theirs, share=share).cpu() if share else flat.to("cpu", copy=True)
        )

    # --- as a replica ---

    async def offered(self, peer: PeerID, uid: ExpertUID, offer: SnapshotOffer) -> bool:
        """Handle a host's request that we become its replica. Raises Refusal."""
        if uid in self._offers:
            raise Refusal("busy", "this node is becoming a replica of that expert", 1.0)
        over, taken = self._offers[uid] = trio.Event(), [False]
        self.feed(Offered(trio.current_time(), peer, uid, offer))
        await over.wait()
        return taken[0]

    def _answer_offer(self, uid: ExpertUID, *, taken: bool) -> None:
        if (offered := self._offers.pop(uid, None)) is not None:
            over, answer = offered
            answer[0] = taken
            over.set()

    async def _replicate(self, uid: ExpertUID, offer: SnapshotOffer) -> None:
        done = False
        try:
            state = await self._copies.fetched(uid, offer, [offer.host])
        except (FetchError, RemoteProtocolError) as error:
            log.info("cannot become a replica: expert=%s reason=%s", uid, error)
        else:
            build = self._copies.build
            expert = await self._compute.run_own(build, uid, offer.epoch, state.tensors)
            if uid not in self._peer.server.experts:  # else we host it ourselves meanwhile
                expert.replica = True
                self._rows[uid, offer.epoch, offer.host] = 0
                self._peer.server.put(expert)
                log.info("replica started: expert=%s host=%s", uid, offer.host)
                done = True
        self.feed(Replicated(trio.current_time(), uid, done))
        self._answer_offer(uid, taken=done and uid in self._peer.server.experts)

    async def _average(self, uid: ExpertUID, generation: int, host: PeerID) -> None:
        heard = False
        try:
            heard = await self._averaged(uid, generation, host)
        except CallError as error:
            log.debug("replica averaging failed: expert=%s peer=%s code=%s", uid, host, error.code)
            if error.code == "not-here":
                self.feed(Released(host, uid, generation))
        except (*CALL_FAILURES, NonFiniteError) as error:
            log.debug("replica averaging failed: expert=%s peer=%s reason=%s", uid, host, error)
        self.feed(AverageOver(trio.current_time(), uid, generation, heard))

    async def _averaged(self, uid: ExpertUID, generation: int, host: PeerID) -> bool:
        expert = self._peer.server.experts.get(uid)
        if expert is None or not expert.replica or expert.epoch != generation:
            return False
        key = uid, generation, host
        sent, total = await self._compute.run_own(_flat_and_rows, expert)
        request = Average(str(uid), generation, total - self._rows.get(key, 0))
        answer = await AVERAGE.exchange(self._caller, host, request, [to_wire(sent)])
        with self._caller.guard.blaming(host):
            mean = _flat_untrusted(answer.tensors, expert)
        # Progress made in the meantime is kept.
        await self._compute.run_own(expert.hosted.move, mean - sent)
        self._rows[key] = total
        return True


def _flat_and_rows(expert: Expert) -> tuple[Tensor, int]:
    return expert.hosted.flat.detach().to("cpu", copy=True), expert.stats.backward_rows


def _flat_untrusted(wires: Sequence[WireTensor], expert: Expert) -> Tensor:
    """Return an expert's parameters (n,) as a peer sent them. Raises RemoteProtocolError."""
    spec = TensorSpec(expert.dtype, (expert.hosted.flat.numel(),))
    if len(wires) != 1 or wires[0].spec != spec or wires[0].data.nbytes != spec.byte_count:
        raise RemoteProtocolError(
            f"an expert's parameters must be one vector of {spec.shape[0]} elements"
        )
    return from_wire(wires[0])
