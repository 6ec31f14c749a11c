"""Direct transfers in a `direct` run: activations go to the next stage, and gradients to the previous one.

A stage keeps its results until the step ends, and the adjacent stage fetches them. The trainer only names their holder.
A result that does not fit in the cache is returned to the trainer, as in any other run.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import STAGE_SERVICE, DirectCall, FetchCall, Made, WorkCall
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.replies import ErrorCode
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import encode
from murmura.swarm.calls import CALL_FAILURES, Answer, Caller, Refusal, WireTensor

log = logging.getLogger(__name__)

_SHARE: Final = 4
"""The transfer cache takes 1/N of the memory for caches."""

EncodedTensor: TypeAlias = tuple[WireTensor, ...]
"""One tensor in its wire encoding."""
Needed: TypeAlias = Literal["input", "output gradient", "targets"]
_Kept: TypeAlias = Literal["input"] | Made
"""An input is kept because the backward pass needs it again."""
_Place: TypeAlias = tuple[PeerID, int, int, _Kept]
"""Trainer, step, microbatch and kind. A computation may finish after the next step has started."""


def room_for_transfers(run: RunSpec, room_bytes: int) -> int:
    """Return the transfer cache's share of the memory for caches."""
    return room_bytes // _SHARE if pipeline_of(run).direct else 0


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


class DirectTransfer:
    """Caches this node's results for adjacent stages, and fetches theirs.

    Args:
      is_member: Tensors are served only to members, and fetched only from them.
      room_bytes: The size of the cache.
    """

    def __init__(
        self, me: PeerID, caller: Caller, *, is_member: Callable[[PeerID], bool], room_bytes: int
    ) -> None:
        self.used_bytes = 0
        self._me = me
        self._caller = caller
        self._is_member = is_member
        self._room_bytes = room_bytes
        self._cache: dict[_Place, EncodedTensor] = {}

    def keep(self, trainer: PeerID, work: WorkCall, what: _Kept, encoded: EncodedTensor) -> bool:
        """Cache a tensor if there is room, and return whether there was."""
        place = trainer, work.step, work.microbatch, what
        self._drop(place)
        size = _size(encoded)
        if self.used_bytes + size > self._room_bytes:
            return False
        self._cache[place] = encoded
        self.used_bytes += size
        return True

    def clear(self) -> None:
        """Empty the cache at the end of a step."""
        self._cache.clear()
        self.used_bytes = 0

    def give(self, peer: PeerID, call: FetchCall) -> Answer:
        """Serve an adjacent stage's fetch. Raises Refusal."""
        if not self._is_member(peer):
            raise Refusal("bad-request", "only members may fetch a stage's tensors")
        encoded = self._cache.get((call.trainer, call.step, call.microbatch, call.made))
        if encoded is None:
            raise Refusal("not-here", f"this node has no {call.made} of that microbatch")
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
        wanted = FetchCall(trainer=trainer, step=work.step, microbatch=work.microbatch, made=made)
        try:
            answer = await self._caller.call(
                source, STAGE_SERVICE, encode(wanted), deadline_s=call.patience_s
            )
        except CALL_FAILURES as error:
            log.info("tensor not fetched: made=%s peer=%s reason=%s", made, source, error)
            return None
        return Fetched(source, tuple(answer.tensors))

    def _drop(self, place: _Place) -> EncodedTensor | None:
        encoded = self._cache.pop(place, None)
        if encoded is not None:
            self.used_bytes -= _size(encoded)
        return encoded


def _size(encoded: EncodedTensor) -> int:
    return sum(tensor.data.nbytes for tensor in encoded)
