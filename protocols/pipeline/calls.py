"""What a trainer asks of a stage, and what members ask of each other: calls with one answer each.

Services: `stage` (work on microbatches) and `reduce` (the stage's gradient). The tensors that go
with them are listed at each message; their shapes follow from the run, so a wrong one is refused before it is used.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Final, Literal, TypeAlias, TypeVar

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.view import Ballot, IdSet, Loss
from murmura.protocols.schema import Natural, Range, SchemaError, decode

T = TypeVar("T")

STAGE_SERVICE: Final = "stage"
StageIndex = Annotated[int, Range(0, 1023)]
Made: TypeAlias = Literal["output", "gradient"]
"""What a stage makes of a microbatch: activations for the next stage, and the gradient of its input for the one before."""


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
    """With `count`: by which lease. With a forward: then its activations are kept for the backward, if there is room."""
    length: Natural = 0
    """Tokens per sequence, in runs where that varies; 0 is `model.context`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkReply:
    """`counted`: the member's gradient contains the microbatch, as of the record `index`."""

    index: Natural
    counted: bool
    loss: Loss | None = None
    """Nats per token, with loss and evaluate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SettleCall:
    """Say what became of an attempt, and let nothing up to it begin any more."""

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
    """Close all leases of these microbatches older than this one, and say what was counted under them."""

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
class HandedCall:
    """A `WorkCall` of a run whose stages hand each other what they make (`[pipeline] direct`).

    Of its tensors those are missing that the stage fetches itself. When they are not there the answer is "input-gone" or
    "gradient-gone", and nothing was counted.
    """

    op: Literal["handed"] = "handed"
    work: WorkCall
    leaves: bool
    """Keep what comes out for the neighbour, if there is room, and answer without it."""
    input_at: PeerID | None = None
    gradient_at: PeerID | None = None
    patience_s: Annotated[float, Range(0.0, 3600.0)]
    """For each fetch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FetchCall:
    """Member -> member: give me what you have made of this trainer's microbatch. Tensors of the reply: that, as it travels."""

    op: Literal["fetch"] = "fetch"
    trainer: PeerID
    step: Natural
    microbatch: Natural
    made: Made


StageCall: TypeAlias = WorkCall | SettleCall | ClaimCall | HandedCall | FetchCall


@dataclass(frozen=True, slots=True, kw_only=True)
class PartCall:
    """Give me part `part` of your gradient (`summed` false) or of the group's sum (`summed` true).

    The answer waits until it is there. Tensors of the reply: the part, flat.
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
    "work": WorkCall, "settle": SettleCall, "claim": ClaimCall, "handed": HandedCall, "fetch": FetchCall,
}  # fmt: skip


def stage_call_untrusted(data: Any) -> StageCall:
    """Check and build a question to the `stage` service. Raises RemoteProtocolError only."""
    operation = data.get("op") if isinstance(data, dict) else None
    shape = _STAGE_CALLS.get(operation) if isinstance(operation, str) else None
    if shape is None:
        raise RemoteProtocolError(f"a stage call is one of {', '.join(_STAGE_CALLS)}")
    call: StageCall = call_untrusted(shape, data)
    return call


def call_untrusted(shape: type[T], data: Any) -> T:
    """Check and build any other message of this file. Raises RemoteProtocolError only."""
    try:
        return decode(shape, data)
    except SchemaError as error:
        raise RemoteProtocolError(f"not a {shape.__name__}: {error.problem}") from error
