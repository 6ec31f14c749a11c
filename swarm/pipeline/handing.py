"""Stages of a `direct` run hand each other what they make: activations to the next one, gradients to the one before.

Who made something keeps it until the step ends, and the neighbour fetches it. The trainer only says who has what. What there is no
room for travels with the answer, as in any other run.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal, TypeAlias

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.calls import STAGE_SERVICE, FetchCall, HandedCall, Made, WorkCall
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.replies import ErrorCode
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import encode
from murmura.swarm.calls import CALL_FAILURES, Answer, Caller, Refusal, WireTensor

log = logging.getLogger(__name__)

_SHARE: Final = 4
"""One part in so many of the memory that may be used to save work."""

Parcel: TypeAlias = tuple[WireTensor, ...]
"""One tensor as it travels."""
Needed: TypeAlias = Literal["input", "output gradient", "targets"]
_Kept: TypeAlias = Literal["input"] | Made
"""An input is kept for the backward, which needs it again."""
_Place: TypeAlias = tuple[PeerID, int, int, _Kept]
"""Trainer, step, microbatch. What a stage computes may be done when the next step has begun."""


def room_for_parcels(run: RunSpec, room_bytes: int) -> int:
    """Return what of the memory that may be used to save work goes to what stages hand each other."""
    return room_bytes // _SHARE if pipeline_of(run).direct else 0


@dataclass(frozen=True, slots=True)
class Fetched:
    """What a neighbour gave."""

    giver: PeerID
    parcel: Parcel


@dataclass(frozen=True, slots=True)
class Gathered:
    """The tensors of a call: those that the trainer sent, in order, and the others."""

    sent: tuple[WireTensor, ...]
    fetched: Mapping[Needed, Fetched] = field(default_factory=dict)


class Handing:
    """One node's part in it.

    Args:
      is_member: what a stage made is for members alone, and fetched from them alone.
      room_bytes: for what is kept.
    """

    def __init__(
        self, me: PeerID, caller: Caller, *, is_member: Callable[[PeerID], bool], room_bytes: int
    ) -> None:
        self.used_bytes = 0
        self._me = me
        self._caller = caller
        self._is_member = is_member
        self._room_bytes = room_bytes
        self._parcels: dict[_Place, Parcel] = {}

    def keep(self, trainer: PeerID, work: WorkCall, what: _Kept, parcel: Parcel) -> bool:
        """Keep one for the neighbour, if there is room."""
        place = trainer, work.step, work.microbatch, what
        self._drop(place)
        size = _size(parcel)
        if self.used_bytes + size > self._room_bytes:
            return False
        self._parcels[place] = parcel
        self.used_bytes += size
        return True

    def clear(self) -> None:
        """The step is over."""
        self._parcels.clear()
        self.used_bytes = 0

    def give(self, peer: PeerID, call: FetchCall) -> Answer:
        """Answer a neighbour. Raises Refusal."""
        if not self._is_member(peer):
            raise Refusal("bad-request", "only members may fetch a stage's tensors")
        parcel = self._parcels.get((call.trainer, call.step, call.microbatch, call.made))
        if parcel is None:
            raise Refusal("not-here", f"this node has no {call.made} of that microbatch")
        return Answer(None, parcel)

    async def gather(
        self, trainer: PeerID, call: HandedCall, sent: tuple[WireTensor, ...]
    ) -> Gathered:
        """Complete the tensors of a call. Raises Refusal when one cannot be had."""
        fetched: dict[Needed, Fetched] = {}
        if call.input_at is not None:
            fetched["input"] = await self._input(trainer, call, call.input_at)
        if call.gradient_at is not None:
            gradient = await self._fetch(trainer, call, call.gradient_at, "gradient")
            if gradient is None:
                raise Refusal("gradient-gone", "the next stage did not supply the gradient")
            fetched["output gradient"] = gradient
        return Gathered(sent, fetched)

    async def _input(self, trainer: PeerID, call: HandedCall, source: PeerID) -> Fetched:
        """Take it from the forward, whose backward this is, or from the stage before."""
        work = call.work
        if work.kind == "backward":
            kept = self._drop((trainer, work.step, work.microbatch, "input"))
            if kept is not None:
                return Fetched(self._me, kept)
        found = await self._fetch(trainer, call, source, "output")
        if found is None:
            raise Refusal("input-gone", "the previous stage did not supply its output")
        if work.kind == "forward":
            self.keep(trainer, work, "input", found.parcel)
        return found

    def blame(self, error: RemoteProtocolError, gathered: Gathered) -> None:
        """Count it against a neighbour that gave what is wrong, and raise Refusal: the trainer goes on without it."""
        for what, fetched in gathered.fetched.items():
            if fetched.giver == error.peer:
                self._caller.guard.fault(fetched.giver, error)
                gone: ErrorCode = "input-gone" if what == "input" else "gradient-gone"
                raise Refusal(gone, "an adjacent stage sent an invalid tensor") from error

    async def _fetch(
        self, trainer: PeerID, call: HandedCall, source: PeerID, made: Made
    ) -> Fetched | None:
        work = call.work
        if source == self._me:
            own = self._parcels.get((trainer, work.step, work.microbatch, made))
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

    def _drop(self, place: _Place) -> Parcel | None:
        parcel = self._parcels.pop(place, None)
        if parcel is not None:
            self.used_bytes -= _size(parcel)
        return parcel


def _size(parcel: Parcel) -> int:
    return sum(tensor.data.nbytes for tensor in parcel)
