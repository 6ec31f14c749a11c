"""The events and effects of the trainer core."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from murmura.protocols.core import Send
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.messages import Lease
from murmura.protocols.pipeline.routing.route import Kind
from murmura.protocols.pipeline.steps.tally import Attempt, Settled
from murmura.protocols.pipeline.view import Record
from murmura.protocols.wire.replies import ErrorCode

# --- events ---


@dataclass(frozen=True, slots=True)
class RecordLearned:
    now_s: float
    record: Record
    lead: PeerID


@dataclass(frozen=True, slots=True)
class LeaseReceived:
    now_s: float
    peer: PeerID
    lease: Lease


@dataclass(frozen=True, slots=True)
class CallAnswered:
    """A stage served a call. `index` is its newest record, and `counted` whether its gradient contains the microbatch."""

    now_s: float
    call: int
    index: int
    counted: bool
    loss: float | None = None


@dataclass(frozen=True, slots=True)
class CallFailed:
    """A stage refused a call, and counted nothing. If `code` is None, the call was lost and its outcome is unknown."""

    now_s: float
    call: int
    code: ErrorCode | None
    retry_after_s: float | None = None


@dataclass(frozen=True, slots=True)
class SettleAnswered:
    now_s: float
    call: int
    settled: Settled
    index: int


@dataclass(frozen=True, slots=True)
class ClaimAnswered:
    now_s: float
    call: int
    counted: int
    pending: int
    index: int


@dataclass(frozen=True, slots=True)
class TrainerTick:
    now_s: float


@dataclass(frozen=True, slots=True)
class NodeLeaves:
    """This node has left the membership and is about to exit, so its leases should go to other trainers."""

    now_s: float


TrainerEvent: TypeAlias = (
    RecordLearned
    | LeaseReceived
    | CallAnswered
    | CallFailed
    | SettleAnswered
    | ClaimAnswered
    | TrainerTick
    | NodeLeaves
)


# --- effects ---


@dataclass(frozen=True, slots=True)
class AskStage:
    """Send a request with the tensors of (microbatch, stage); answer CallAnswered or CallFailed."""

    call: int
    peer: PeerID
    kind: Kind
    step: int
    microbatch: int
    stage: int
    count: bool
    attempt: Attempt
    grant: Grant
    deadline_s: float
    patient: bool = False
    """The deadline restarts whenever the member shows progress."""
    next_peer: PeerID | None = None
    """The member that will need the result, if that is already known."""


@dataclass(frozen=True, slots=True)
class AskSettle:
    """Query the outcome of an attempt; answer SettleAnswered or CallFailed."""

    call: int
    peer: PeerID
    step: int
    microbatch: int
    attempt: Attempt
    grant: Grant


@dataclass(frozen=True, slots=True)
class AskClaim:
    """Close older leases at a member and ask what it counted; answer ClaimAnswered or CallFailed."""

    call: int
    peer: PeerID
    step: int
    ids: int
    grant: Grant


@dataclass(frozen=True, slots=True)
class CancelCall:
    call: int


@dataclass(frozen=True, slots=True)
class ReleaseTensors:
    """Free the tensors of a microbatch that was committed or reassigned. None frees all."""

    microbatch: int | None


TrainerEffect: TypeAlias = Send | AskStage | AskSettle | AskClaim | CancelCall | ReleaseTensors
