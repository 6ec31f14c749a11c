"""The request-reply calls from trainers to stages, and between members.

The services are `stage` (work on microbatches) and `reduce` (the stage's gradient). Each message lists its tensors.
Their shapes follow from the run, so a wrong one is refused before it is used.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.view import Ballot, IdSet, Loss
from murmura.protocols.schema import Natural, Range
from murmura.protocols.wire.untrusted import decode_untrusted

STAGE_SERVICE: Final = "stage"
PUSH_SERVICE: Final = "stage-push"
"""Carries pushes, and fetches that wait for one."""
StageIndex = Annotated[int, Range(0, 1023)]
Made: TypeAlias = Literal["output", "gradient"]
"""A stage's results: activations for the next stage, and its input's gradient for the previous one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkCall:
    """Compute one microbatch at one stage.

    | kind | tensors of the call | tensors of the reply |
    |---|---|---|
    | forward | input | output |
    | backward | input, gradient of the output | gradient of the input (none at stage 0) |
    | loss | input, targets | gradient of the input (none at stage 0) |
    | evaluate | input, targets | none |
    """

    ADDED: ClassVar[tuple[str, ...]] = ("length",)

    op: Literal["work"] = "work"
    kind: Literal["forward", "backward", "loss", "evaluate"]
    step: Natural
    microbatch: Natural
    stage: StageIndex
    count: bool
    generation: Natural
    attempt: Natural
    grant: Grant | None = None
    """The lease, required with `count`. With a forward pass, it lets the stage cache the activations if there is room."""
    length: Natural = 0
    """Tokens per sequence, in runs where that varies; 0 is `model.context`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkReply:
    """If `counted`, the member's gradient contains the microbatch, as of the record `index`."""

    ADDED: ClassVar[tuple[str, ...]] = ("pushing",)

    index: Natural
    counted: bool
    loss: Loss | None = None
    """In nats per token. Set in replies to `loss` and `evaluate`."""
    pushing: bool = False
    """The result is being sent to `DirectCall.push_to`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleCall:
    """Report the outcome of an attempt, and refuse it and all earlier attempts from now on."""

    op: Literal["settle"] = "settle"
    step: Natural
    microbatch: Natural
    attempt: Natural
    grant: Grant


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleReply:
    settled: Literal["void", "counted", "pending"]
    index: Natural


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimCall:
    """Close all older leases of these microbatches, and report what was counted under them."""

    op: Literal["claim"] = "claim"
    step: Natural
    ids: IdSet
    grant: Grant


@dataclass(frozen=True, slots=True, kw_only=True)
class ClaimReply:
    counted: IdSet
    pending: IdSet
    index: Natural


@dataclass(frozen=True, slots=True, kw_only=True)
class DirectCall:
    """A `WorkCall` in a run whose stages exchange tensors directly (`[pipeline] direct`).

    It omits the tensors that the stage fetches itself. If one is unavailable, the reply is "input-gone" or
    "gradient-gone", and nothing was counted.
    """

    ADDED: ClassVar[tuple[str, ...]] = ("push_to", "pushed")

    op: Literal["handed"] = "handed"
    work: WorkCall
    leaves: bool
    """If there is room, keep the result for the adjacent stage and omit it from the reply."""
    input_at: PeerID | None = None
    gradient_at: PeerID | None = None
    patience_s: Annotated[float, Range(0.0, 3600.0)]
    """How long a fetch may stall. The stage adds to it for large tensors."""
    push_to: PeerID | None = None
    """The member that will get the next call. A result that is kept may be sent there at once."""
    pushed: bool = False
    """The result of the previous attempt is being pushed to this member."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchCall:
    """Member -> member: send your output or input gradient for this trainer's microbatch, in its wire encoding."""

    ADDED: ClassVar[tuple[str, ...]] = ("unless_pushed",)

    op: Literal["fetch"] = "fetch"
    trainer: PeerID
    step: Natural
    microbatch: Natural
    made: Made
    unless_pushed: bool = False
    """Wait for the push of this tensor to end, and omit the tensor if it was delivered."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PushCall:
    """Member -> member: the result of this trainer's call. It is valid only for the next attempt under the same lease."""

    op: Literal["push"] = "push"
    trainer: PeerID
    work: WorkCall


StageCall: TypeAlias = WorkCall | SettleCall | ClaimCall | DirectCall | FetchCall | PushCall


@dataclass(frozen=True, slots=True, kw_only=True)
class PartCall:
    """Send part `part` of your gradient, or of the group's sum if `summed`.

    The reply waits until the part is ready, and carries it as one flat tensor.
    """

    index: Natural
    ballot: Ballot
    part: Natural
    summed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class ChunkCall(PartCall):
    """Like `PartCall`, for `count` elements from `start` of the part. The service is `reduce-chunk`."""

    start: Natural
    count: Annotated[int, Range(1, 1 << 20)]


_STAGE_CALLS: dict[str, type[Any]] = {
    "work": WorkCall,
    "settle": SettleCall,
    "claim": ClaimCall,
    "handed": DirectCall,
    "fetch": FetchCall,
    "push": PushCall,
}


def stage_call_untrusted(data: Any) -> StageCall:
    """Validate and decode a call to the `stage` service. Raises RemoteProtocolError only."""
    operation = data.get("op") if isinstance(data, dict) else None
    shape = _STAGE_CALLS.get(operation) if isinstance(operation, str) else None
    if shape is None:
        raise RemoteProtocolError(f"a stage call is one of {', '.join(_STAGE_CALLS)}")
    call: StageCall = decode_untrusted(shape, data)
    return call
