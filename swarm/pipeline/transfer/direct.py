"""Direct transfers in a `direct` run: activations go to the next stage, and gradients to the previous one.

A stage keeps its results until the step ends, and the adjacent stage fetches them. The trainer only names their holder.
A full cache drops results that have been used. One that still does not fit is returned to the trainer, as in any other run.

If the trainer already knows which member will need a result, the stage also pushes it there, which saves the round trip
of the fetch. A push is only an optimization: if it is late, refused or lost, the member fetches the tensor.

Transfers take turns (`lanes`). One times out only if it stalls or falls below `RATE_MIN`, however long it has waited.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

import trio

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import DirectCall, FetchCall, Made, PushCall, WorkCall
from murmura.protocols.pipeline.progress import RATE_MIN
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.steps.tally import Attempt
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.replies import ErrorCode
from murmura.swarm.pipeline.transfer.lanes import Lanes
from murmura.swarm.pipeline.transfer.rpcs import FETCH, PUSH
from murmura.swarm.runtime.calls import (
    CALL_FAILURES,
    Answer,
    Caller,
    CallError,
    CallTimeoutError,
    Refusal,
    WireTensor,
)

log = logging.getLogger(__name__)

_SHARE: Final = 4
"""The transfer cache takes 1/N of the memory for caches."""
_PUSH_WAIT_S: Final = 1.0
"""The longest wait for a pushed tensor before its sender is queried."""
_DECLINED_S: Final = 300.0
"""How long nothing is pushed to a member that had no room, or did not respond."""

EncodedTensor: TypeAlias = tuple[WireTensor, ...]
"""One tensor in its wire encoding."""
Needed: TypeAlias = Literal["input", "output gradient", "targets"]
_Kept: TypeAlias = Literal["input", "pushed"] | Made
"""An input is kept because the backward pass needs it again."""
_Place: TypeAlias = tuple[PeerID, int, int, _Kept]
"""Trainer, step, microbatch and kind. A computation may finish after the next step has started."""


def room_for_transfers(run: RunSpec, spare_bytes: int) -> int:
    """Return the transfer cache's share of the memory for caches."""
    return spare_bytes // _SHARE if pipeline_of(run).direct else 0


@dataclass(frozen=True, slots=True)
class Fetched:
    """A tensor from an adjacent stage."""

    giver: PeerID
    encoded: EncodedTensor


@dataclass(frozen=True, slots=True)
class Gathered:
    """A call's tensors: those that the trainer sent, in order, and those that were fetched."""

    sent: tuple[WireTensor, ...]
    fetched: Mapping[Needed, Fetched] = field(default_factory=dict)


@dataclass(slots=True)
class _Push:
    """An outgoing push."""

    target: PeerID
    ended: trio.Event = field(default_factory=trio.Event)
    delivered: bool = False


class DirectTransfer:
    """Caches this node's results for adjacent stages, and fetches theirs.

    Args:
      is_member: Tensors are served only to members, and fetched only from them.
      spare_bytes: The size of the cache.
      push_s: How long a transfer may stall, at most.
      tensor_bytes: The encoded size of the run's largest tensor.
    """

    def __init__(
        self,
        me: PeerID,
        caller: Caller,
        *,
        is_member: Callable[[PeerID], bool],
        spare_bytes: int,
        push_s: float,
        tensor_bytes: int = 0,
    ) -> None:
        self.used_bytes = 0
        self._me = me
        self._caller = caller
        self._is_member = is_member
        self._spare_bytes = spare_bytes
        self._cache: dict[_Place, EncodedTensor] = {}
        self._spent: dict[_Place, None] = {}
        """The cached results that only a retry would need, oldest first."""
        self._push_s = push_s
        self._slowest_s = tensor_bytes / RATE_MIN
        self._outgoing = Lanes(tensor_bytes)
        self._incoming = Lanes(tensor_bytes)
        self._nursery: trio.Nursery | None = None
        self._pushes: dict[_Place, _Push] = {}
        self._declined_until_s: dict[PeerID, float] = {}
        self._origins: dict[_Place, tuple[PeerID, Attempt]] = {}
        """The sender of each pushed tensor in the cache, and the attempt that may use it."""
        self._arrived = trio.lowlevel.ParkingLot()

    @property
    def sending_seconds(self) -> float:
        """The time so far during which this node was pushing a tensor."""
        return self._outgoing.busy_seconds

    def members_changed(self) -> None:
        """End the transfers with peers that are no longer members."""
        for lanes in (self._outgoing, self._incoming):
            lanes.abandon(lambda peer: not self._is_member(peer))

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Host the pushes until cancelled."""
        async with trio.open_nursery() as self._nursery:
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None

    def keep(self, trainer: PeerID, work: WorkCall, what: _Kept, encoded: EncodedTensor) -> bool:
        """Cache a tensor if there is room, and return whether there was."""
        place = trainer, work.step, work.microbatch, what
        self._drop(place)
        size = _size(encoded)
        while self._spent and self.used_bytes + size > self._spare_bytes:
            self._drop(next(iter(self._spent)))
        if self.used_bytes + size > self._spare_bytes:
            return False
        self._cache[place] = encoded
        self.used_bytes += size
        return True

    def clear(self, *, except_step: int | None = None) -> None:
        """Empty the cache at the end of a step. Faster stages may already have pushed for the next."""
        for place in {*self._cache, *self._pushes, *self._origins}:
            if place[1] != except_step:
                self._drop(place)
                self._pushes.pop(place, None)
                self._origins.pop(place, None)

    def push(self, trainer: PeerID, call: DirectCall, made: Made, encoded: EncodedTensor) -> bool:
        """Start sending a cached result to the member that the call names, and return whether it was started."""
        place = trainer, call.work.step, call.work.microbatch, made
        target = call.push_to
        if target is None or target == self._me or not self._is_member(target):
            return False
        if self._nursery is None or place in self._pushes:
            return False
        if trio.current_time() < self._declined_until_s.get(target, -math.inf):
            return False
        push = self._pushes[place] = _Push(target)
        self._nursery.start_soon(
            self._send, push, PushCall(trainer=trainer, work=call.work), encoded
        )
        return True

    async def _send(self, push: _Push, call: PushCall, encoded: EncodedTensor) -> None:
        try:
            with trio.CancelScope() as scope:
                async with self._outgoing.turn(push.target, scope):
                    push.delivered = await self._deliver(push.target, call, encoded)
        finally:
            push.ended.set()
        if push.delivered and call.work.kind != "forward":
            self._spend((call.trainer, call.work.step, call.work.microbatch, "gradient"))

    async def _deliver(self, target: PeerID, call: PushCall, encoded: EncodedTensor) -> bool:
        if self._caller.is_busy(target):
            return False  # the calls that hold the streams may be waiting for this tensor
        try:
            await PUSH.exchange(self._caller, target, call, encoded, timeout_s=self._push_s)
        except CALL_FAILURES as error:
            log.debug("tensor not pushed: peer=%s reason=%s", target, error)
            is_full = isinstance(error, CallError) and error.code == "busy"
            if is_full or isinstance(error, CallTimeoutError):
                self._declined_until_s[target] = trio.current_time() + _DECLINED_S
                self._outgoing.abandon(lambda peer: peer == target)
            return False
        return True

    def take(self, peer: PeerID, call: PushCall, encoded: EncodedTensor) -> None:
        """Cache a pushed tensor for the trainer's next call. Raises Refusal."""
        work = call.work
        if not self.keep(call.trainer, work, "pushed", encoded):
            raise Refusal("busy", "this node has no room for the tensor")
        place: _Place = call.trainer, work.step, work.microbatch, "pushed"
        self._origins[place] = peer, Attempt(work.generation, work.attempt + 1)
        self._arrived.unpark_all()

    async def give(self, peer: PeerID, call: FetchCall) -> Answer:
        """Serve an adjacent stage's fetch. Raises Refusal."""
        if not self._is_member(peer):
            raise Refusal("bad-request", "only members may fetch a stage's tensors")
        place = call.trainer, call.step, call.microbatch, call.made
        push = self._pushes.get(place)
        if call.unless_pushed and push is not None and push.target == peer:
            await push.ended.wait()
            if push.delivered:
                return Answer()
        encoded = self._cache.get(place)
        if encoded is None:
            raise Refusal("not-here", f"this node has no {call.made} of that microbatch")
        if call.made == "gradient":
            self._spend(place)
        return Answer(None, encoded)

    async def gather(
        self, trainer: PeerID, call: DirectCall, sent: tuple[WireTensor, ...]
    ) -> Gathered:
        """Fetch the tensors that a call omits. Raises Refusal if one is unavailable."""
        fetched: dict[Needed, Fetched] = {}
        if call.input_at is not None:
            fetched["input"] = await self._input(trainer, call, call.input_at)
        if call.gradient_at is not None:
            gradient = await self._fetch(trainer, call, call.gradient_at, "gradient")
            if gradient is None:
                raise Refusal("gradient-gone", "the next stage did not supply the gradient")
            fetched["output gradient"] = gradient
            self._spend((trainer, call.work.step, call.work.microbatch, "output"))
        return Gathered(sent, fetched)

    async def _input(self, trainer: PeerID, call: DirectCall, source: PeerID) -> Fetched:
        """Return the input cached by the forward pass, or else fetch it from the previous stage."""
        work = call.work
        if work.kind == "backward":
            kept = self._drop((trainer, work.step, work.microbatch, "input"))
            if kept is not None:
                return Fetched(self._me, kept)
        found = await self._fetch(trainer, call, source, "output")
        if found is None:
            raise Refusal("input-gone", "the previous stage did not supply its output")
        if work.kind == "forward":
            self.keep(trainer, work, "input", found.encoded)
        return found

    def blame(self, error: RemoteProtocolError, gathered: Gathered) -> None:
        """Record the fault of a member that sent an invalid tensor, and raise Refusal so that the trainer reroutes."""
        for what, fetched in gathered.fetched.items():
            if fetched.giver == error.peer:
                self._caller.guard.fault(fetched.giver, error)
                gone: ErrorCode = "input-gone" if what == "input" else "gradient-gone"
                raise Refusal(gone, "an adjacent stage sent an invalid tensor") from error

    async def _fetch(
        self, trainer: PeerID, call: DirectCall, source: PeerID, made: Made
    ) -> Fetched | None:
        work = call.work
        if source == self._me:
            own = self._cache.get((trainer, work.step, work.microbatch, made))
            return Fetched(source, own) if own is not None else None
        if not self._is_member(source):
            return None
        pushed = call.pushed and (made == "gradient") == (work.kind == "backward")
        if pushed:
            with trio.move_on_after(min(call.patience_s / 2, _PUSH_WAIT_S)):
                while (found := self._pushed(trainer, work, source)) is None:
                    await self._arrived.park()
                return found
        wanted = FetchCall(
            trainer=trainer,
            step=work.step,
            microbatch=work.microbatch,
            made=made,
            unless_pushed=pushed,
        )
        with trio.CancelScope() as scope:
            async with self._incoming.turn(source, scope):
                if pushed and (found := self._pushed(trainer, work, source)):
                    return found
                if encoded := await self._request(source, wanted, call.patience_s):
                    return Fetched(source, encoded)
        return self._pushed(trainer, work, source) if pushed else None

    async def _request(self, source: PeerID, wanted: FetchCall, patience_s: float) -> EncodedTensor:
        """Return a member's tensor, or nothing if it was pushed or is unavailable."""
        if wanted.unless_pushed:  # the sender times the push, and the one before it
            rpc = PUSH
            stall_s = patience_s + 2 * self._slowest_s
        else:  # the first byte may wait behind other tensors
            rpc = FETCH
            stall_s = patience_s + min(self._push_s, self._slowest_s)
        try:
            answer = await rpc.exchange(self._caller, source, wanted, timeout_s=stall_s)
        except CALL_FAILURES as error:
            log.info("tensor not fetched: made=%s peer=%s reason=%s", wanted.made, source, error)
            if isinstance(error, CallTimeoutError):
                self._incoming.abandon(lambda peer: peer == source)
            return ()
        return tuple(answer.tensors)

    def _pushed(self, trainer: PeerID, work: WorkCall, source: PeerID) -> Fetched | None:
        """Remove and return the tensor that `source` has pushed for this attempt."""
        place: _Place = trainer, work.step, work.microbatch, "pushed"
        if self._origins.get(place) != (source, Attempt(work.generation, work.attempt)):
            return None
        encoded = self._drop(place)
        return Fetched(source, encoded) if encoded is not None else None

    def _spend(self, place: _Place) -> None:
        if place in self._cache:
            self._spent[place] = None

    def _drop(self, place: _Place) -> EncodedTensor | None:
        self._spent.pop(place, None)
        encoded = self._cache.pop(place, None)
        if encoded is not None:
            self.used_bytes -= _size(encoded)
        return encoded


def _size(encoded: EncodedTensor) -> int:
    return sum(tensor.data.nbytes for tensor in encoded)
