"""What a trainer's core takes and gives."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from murmura.protocols.core import Send
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant
from murmura.protocols.pipeline.messages import Lease
from murmura.protocols.pipeline.route import Kind
from murmura.protocols.pipeline.tally import Attempt, Settled
from murmura.protocols.pipeline.view import Record
from murmura.protocols.replies import ErrorCode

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
    """A stage did what it was asked. `index`: the newest record it knew; `counted`: its gradient contains us."""

    now_s: float
    call: int
    index: int
    counted: bool
    loss: float | None = None


@dataclass(frozen=True, slots=True)
class CallFailed:
    """A stage refused: nothing was counted. `code` None: lost on the way, so nobody knows."""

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
    """This node is no member any more and will soon be gone: what it holds is for others."""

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


@dataclass(frozen=True, slots=True)
class AskSettle:
    """Ask what became of an attempt; answer SettleAnswered or CallFailed."""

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
    """The microbatch needs its tensors no more: committed, or leased to somebody else. None: all of them."""

    microbatch: int | None


TrainerEffect: TypeAlias = Send | AskStage | AskSettle | AskClaim | CancelCall | ReleaseTensors
