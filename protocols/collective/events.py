"""The events and effects of the collective core. Tensors stay in the shell."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from murmura.protocols.collective.messages import PeerStatus, Stance
from murmura.protocols.collective.plan import OuterRates, Plan
from murmura.protocols.collective.speed_tests import SpeedTest
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.core import (
    Blame,
    ContactsFound,
    DrainWanted,
    Left,
    LookForContacts,
    Received,
    Send,
    Tick,
    Trained,
)
from murmura.protocols.ids import PeerID

Contest: TypeAlias = Literal["", "further", "behind"]
"""A state that is clearly further than ours, or clearly behind, must be compared with it by loss."""

# --- events ---


@dataclass(frozen=True, slots=True)
class TimedStep(Trained):
    """A step of an adaptive run, with the time of its gradient and of everything else."""

    samples: int
    gradient_s: float
    overhead_s: float


@dataclass(frozen=True, slots=True)
class SamplesPrepared:
    """These samples can be read at once, until others are prepared."""

    now_s: float
    positions: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class RoundBegun:
    """A fragment's outer gradient is in flight, unless it was not finite."""

    now_s: float
    fragment: int
    finite: bool


@dataclass(frozen=True, slots=True)
class MeanArrived:
    """A round ended with a mean, which the shell keeps."""

    now_s: float
    fragment: int
    version: int
    group: tuple[PeerID, ...]
    """The members whose outer gradients are in the mean, in PeerID order."""
    notes: tuple[bytes, ...] = ()
    """Their `BeginRound.note`."""
    waited_s: float = 0.0
    """The estimated time that was lost to members with slower links, or to a thorough test."""


@dataclass(frozen=True, slots=True)
class RoundMissed:
    """A round ended without a mean for us. Nothing has changed here."""

    now_s: float
    fragment: int
    version: int
    may_count: bool = False
    """Others may have finished it, with our outer gradient."""


@dataclass(frozen=True, slots=True)
class MeanRejected(RoundMissed):
    """The mean failed its test. The round is repeated, with the work that was in it."""

    ours: bool = False
    """Our outer gradient is faulty, so our work is discarded."""


@dataclass(frozen=True, slots=True)
class MeanApplied:
    """The outer step is done. If its result was not finite, nothing has changed."""

    now_s: float
    fragment: int
    finite: bool
    wins: tuple[bool, ...] = ()
    """The outcomes of the pairs of `ApplyMean.check` that were tested."""


@dataclass(frozen=True, slots=True)
class RolledBack:
    """The local parameters were reset to the outer parameters."""

    now_s: float


@dataclass(frozen=True, slots=True)
class StatusAnswered:
    """A member has reported its status."""

    now_s: float
    peer: PeerID
    status: PeerStatus
    stance: Stance = "open"
    """Toward our state, if that is clearly further than its own."""
    finished_first: bool | None = None
    """Known only if it has another final model than we have."""


@dataclass(frozen=True, slots=True)
class SpeedOffered:
    """A peer in reserve claims this time per sample; 0 if it offers nothing."""

    now_s: float
    peer: PeerID
    sample_s: float


@dataclass(frozen=True, slots=True)
class SpeedTested:
    now_s: float
    peer: PeerID
    result: Literal["passed", "late", "wrong"]


@dataclass(frozen=True, slots=True)
class LeadClaimed:
    """A peer says that its state is clearly further than ours."""

    now_s: float
    peer: PeerID


@dataclass(frozen=True, slots=True)
class BitsDiffer:
    """Our outer state has the lineage hash of these members' state, and other bits."""

    now_s: float
    fragment: int
    donors: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class StatusFailed:
    """A member did not answer."""

    now_s: float
    peer: PeerID
    is_loading: bool = False
    """It was reached, but does not serve the run yet."""


@dataclass(frozen=True, slots=True)
class StateFetched:
    """A fragment's outer state was fetched. The shell keeps it until it is adopted or dropped."""

    now_s: float
    fragment: int
    peer: PeerID
    version: int
    hashes: tuple[bytes, ...]
    """Its lineage hashes, newest first; at least one."""
    has_ours: bool
    """Our outer gradient was in its newest round."""
    plan: Plan | None = None


@dataclass(frozen=True, slots=True)
class StateFailed:
    """The fetch failed, or the state was invalid."""

    now_s: float
    fragment: int
    peer: PeerID
    was_tested: bool = False
    """It arrived, and failed the loss test."""
    is_put_off: bool = False
    """It has not begun, because this peer is not admitted yet. No other source is tried."""


@dataclass(frozen=True, slots=True)
class StateAdopted:
    """The fetched state was adopted. If the result was not finite, nothing has changed."""

    now_s: float
    fragment: int
    finite: bool


@dataclass(frozen=True, slots=True)
class OuterTaken:
    """A fragment's local parameters were reset to its outer parameters."""

    now_s: float
    fragment: int


@dataclass(frozen=True, slots=True)
class StopWanted:
    """Stop before the end of the run, after averaging the remaining work."""

    now_s: float


CollectiveEvent: TypeAlias = (
    Tick
    | Received
    | ContactsFound
    | DrainWanted
    | Trained
    | SamplesPrepared
    | RoundBegun
    | MeanArrived
    | RoundMissed
    | MeanApplied
    | RolledBack
    | StatusAnswered
    | StatusFailed
    | SpeedOffered
    | SpeedTested
    | LeadClaimed
    | BitsDiffer
    | StateFetched
    | StateFailed
    | StateAdopted
    | OuterTaken
    | StopWanted
)

# --- effects; those marked "Work" run on the model one at a time, and each has an answer ---


@dataclass(frozen=True, slots=True)
class StepWork:
    """The batch and learning rate of one step of an adaptive run."""

    positions: tuple[int, ...]
    progress: float
    """The run's position in the learning-rate schedule, in steps."""
    lr_scale: float


@dataclass(frozen=True, slots=True)
class TrainStep:
    """Work: train local step `step` (counted from 0). Answer: Trained."""

    step: int
    work: StepWork | None = None


@dataclass(frozen=True, slots=True)
class BeginRound:
    """Work: compute a fragment's outer gradient and submit it for averaging. Answer: RoundBegun."""

    fragment: int
    version: int
    lineage_hash: bytes
    """The lineage hash of the outer state. Only peers with the same one form a group."""
    weight: float
    """The local steps in the outer gradient; in an adaptive run, its samples."""
    alone: bool
    """Skip the all-reduce: our outer gradient is the mean."""
    note: bytes = b""
    """Delivered to the whole group with the mean."""


@dataclass(frozen=True, slots=True)
class ApplyMean:
    """Work: take a fragment's outer step, and update its local parameters. Answer: MeanApplied."""

    fragment: int
    overlapped: bool
    version: int
    hashes: tuple[bytes, ...]
    """The lineage hashes of the resulting outer state."""
    rates: OuterRates | None = None
    plan: Plan | None = None
    """In an adaptive run: the rates of this outer step, and the plan of the next round."""
    check: SpotCheck | None = None
    """To be run on the mean first."""


@dataclass(frozen=True, slots=True)
class RollBack:
    """Work: set the local parameters to the outer ones, with a new optimizer. Answer: RolledBack."""


@dataclass(frozen=True, slots=True)
class TakeOuter:
    """Work: set a fragment of the local parameters to the outer ones. Answer: OuterTaken."""

    fragment: int


@dataclass(frozen=True, slots=True)
class AdoptState:
    """Work: replace a fragment's outer state with the fetched one. Answer: StateAdopted."""

    fragment: int
    counted: bool
    """The state already includes our last submitted outer gradient."""


@dataclass(frozen=True, slots=True)
class PrepareSamples:
    """Get these samples ready, in place of earlier ones. Answer: SamplesPrepared, if there are any."""

    positions: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class DropMean:
    """Forget a mean that came too late."""

    fragment: int


@dataclass(frozen=True, slots=True)
class CancelRound:
    """Abandon a round that the others have moved past. Answer: RoundMissed, unless it has ended."""

    fragment: int
    version: int


@dataclass(frozen=True, slots=True)
class AskStatus:
    """Request a member's status."""

    peer: PeerID


@dataclass(frozen=True, slots=True)
class AskSpeed:
    """Request a peer's claim, or its proof within a time. Answer: SpeedOffered or SpeedTested."""

    peer: PeerID
    test: SpeedTest | None = None
    seconds_max: float = 0.0


@dataclass(frozen=True, slots=True)
class FetchState:
    """Fetch a fragment's outer state from a member."""

    peer: PeerID
    fragment: int
    witnesses: tuple[PeerID, ...] = ()
    """Other members that report the same state. Most of them must confirm it."""
    lineage_hash: bytes = b""
    """The lineage hash of that state. What is fetched must have it in its recent history."""
    contest: Contest = ""
    repairs: bool = False
    """Our bits are wrong, so the state cannot be derived from ours."""


@dataclass(frozen=True, slots=True)
class Stopped:
    """Answers StopWanted: the parameters are final. The peer stays until it is drained."""


Job: TypeAlias = TrainStep | BeginRound | ApplyMean | RollBack | TakeOuter | AdoptState
"""Work on the model: one at a time."""
ANSWER_TO: Final[dict[type[Job], type[CollectiveEvent]]] = {
    TrainStep: Trained,
    BeginRound: RoundBegun,
    ApplyMean: MeanApplied,
    RollBack: RolledBack,
    TakeOuter: OuterTaken,
    AdoptState: StateAdopted,
}

CollectiveEffect: TypeAlias = (
    Job
    | PrepareSamples
    | DropMean
    | CancelRound
    | AskStatus
    | AskSpeed
    | FetchState
    | LookForContacts
    | Stopped
    | Left
    | Send
    | Blame
)
