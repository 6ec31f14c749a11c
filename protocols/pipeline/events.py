"""The events and effects of a member's core: its whole interface to the shell and the simulator."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final, TypeAlias

from murmura.protocols.core import (
    Blame,
    ContactsFound,
    DrainWanted,
    PeerDown,
    Received,
    Send,
    Tick,
)
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.messages import Announcement
from murmura.protocols.pipeline.progress import ProgressReport
from murmura.protocols.pipeline.view import Ballot, Record, View

LAST_RECORDS_MAX: Final = 64
"""How many members a released node sends its last record to. It may be the only node that can, and they inform the rest."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerSettings:
    """The run settings that the cores need."""

    stages: int
    microbatches: int
    steps: int
    first_step: int = 0
    """The step at which the run starts. The initial state belongs to this step, and need not be fetched from a member."""
    replicas_to_start: int = 1
    evaluate_every: int = 0
    evaluation_microbatches: int = 0
    silence_s: float = 2.0
    """A peer is suspected after this much silence, or `calm_pace` times as much while the run is idle.

    It is suspected at once if the transport loses it.
    """
    backlog_s: float = 0.0
    """How long tensors on a home link can delay a heartbeat. A shorter silence is no ground for suspicion."""
    reduce_s: float = 20.0
    """After this long without progress, a member that has not finished the all-reduce is removed."""
    reduce_bytes_max: int = 0
    """Reported progress beyond this does not extend an all-reduce."""
    work_s_max: float = 0.0
    """Reported progress extends a lease by at most this."""
    lease_s: float = 60.0
    """After this long, a leased microbatch may be reassigned to an idle trainer. It doubles with each reassignment."""
    calm_pace: int = 8
    """The factor by which heartbeats slow down while the run is idle, so that waiting costs little."""
    rebalance_s: float = 0.0
    """A stage's cooldown after rebalancing (`balance`); 0 disables rebalancing."""
    speeds: tuple[float, ...] = ()
    """The speeds for which the stages were cut (`matching`)."""
    copies: bool = False
    """Members keep copies of all stages, so a stage without a host can get a new one."""
    hosts_wanted: int = 0
    """The hosts that each stage gets before further members are spares; 0 in a run without spares."""
    expected_hosts: frozenset[PeerID] = frozenset()
    """The peers for which a recut has sized the stages."""

    @property
    def heartbeat_s(self) -> float:
        """The heartbeat interval. A peer is suspected after four missed heartbeats."""
        return self.silence_s / 4

    @property
    def election_s(self) -> float:
        """Enough time to notice a dead leader and replace it, also while the run is idle."""
        return 2 * max(self.calm_pace * self.silence_s, self.backlog_s)


# --- events ---


@dataclass(frozen=True, slots=True)
class Heard:
    """An announcement arrived on the run's topic. It may be late, repeated or false."""

    now_s: float
    peer: PeerID
    announcement: Announcement


@dataclass(frozen=True, slots=True)
class TallyChanged:
    """The shell counted a microbatch, or found the gradient unusable."""

    now_s: float
    broken: bool = False


@dataclass(frozen=True, slots=True)
class ReduceFinished:
    """This member holds the reduced gradient that StartReduce requested, or rejects it (`rejections`)."""

    now_s: float
    index: int
    ballot: Ballot
    gradient_hash: bytes
    squared_norm: float
    loss_sum: float
    state_hash: bytes = b""


@dataclass(frozen=True, slots=True)
class ReduceFailed:
    """The all-reduce could not finish because of `peer`."""

    now_s: float
    index: int
    ballot: Ballot
    peer: PeerID


@dataclass(frozen=True, slots=True)
class Progressed:
    """A peer has reported progress."""

    now_s: float
    peer: PeerID
    report: ProgressReport


@dataclass(frozen=True, slots=True)
class StateLoaded:
    """The stage's state is fetched, verified and up to date, so this member can serve."""

    now_s: float


@dataclass(frozen=True, slots=True)
class FetchFailed:
    """No donor still has the state of the admission step. This member must be readmitted at the current step."""

    now_s: float


@dataclass(frozen=True, slots=True)
class FoundFalse:
    """A spot check found that a member's results differ from those of other replicas."""

    now_s: float
    peer: PeerID


@dataclass(frozen=True, slots=True)
class StopWanted:
    """This node is about to write its checkpoint and exit, so it must take part in no further step."""

    now_s: float


@dataclass(frozen=True, slots=True)
class StageGivenUp:
    """This stopped member asks to be released, although it is its stage's last replica."""

    now_s: float


Event: TypeAlias = (
    Received
    | Tick
    | PeerDown
    | ContactsFound
    | Heard
    | TallyChanged
    | ReduceFinished
    | ReduceFailed
    | StateLoaded
    | FetchFailed
    | DrainWanted
    | StopWanted
    | StageGivenUp
    | FoundFalse
    | Progressed
)


# --- effects ---


@dataclass(frozen=True, slots=True)
class StartReduce:
    """All-reduce the stage's gradient of `step` with the group, then answer ReduceFinished or ReduceFailed.

    `contributors` have a gradient, and the rest of `group` only receive. Both are sorted by PeerID. This replaces any
    all-reduce in progress. The result of a finished one must be kept until this one finishes, since a record may still name
    it. The local gradient stays unchanged until ApplyStep or DiscardGradient.
    """

    index: int
    ballot: Ballot
    step: int
    group: tuple[PeerID, ...]
    contributors: tuple[PeerID, ...]
    counted: Mapping[PeerID, int] = field(default_factory=dict, compare=False, repr=False)
    """The microbatches in each contributor's gradient."""


@dataclass(frozen=True, slots=True)
class ApplyStep:
    """Apply the reduced gradient that this record names for this stage, then accumulate the next step from zero.

    It is named by `record.stages[stage].gradient_hash`, because a newer ballot may have reduced the same bytes again.
    """

    record: Record


@dataclass(frozen=True, slots=True)
class DiscardGradient:
    """This member was fenced: accumulate the current step again from zero."""


@dataclass(frozen=True, slots=True)
class Admitted:
    """Host this stage from now on. Load its state of `record.step` from `donors`, then answer StateLoaded.

    It is repeated after a move to another stage or after FetchFailed; drop whatever was loaded or buffered before. Steps
    committed in the meantime arrive as ApplyStep: buffer their gradients and apply them after loading.
    """

    record: Record
    stage: int
    donors: tuple[PeerID, ...]
    synced: bool = False
    """There is nothing to load: the state is the initial one, or the one that this node declared when it joined."""

    def donors_in(self, view: View) -> list[PeerID]:
        """Return the donors that remain at this stage. A restarted donor is excluded, because it must fetch the state itself."""
        found = []
        for peer in self.donors:
            then = self.record.view.find(peer)
            now = view.find(peer)
            if then is not None and now is not None and now.stage == self.stage:
                found += [peer] if now.incarnation == then.incarnation else []
        return found


@dataclass(frozen=True, slots=True)
class BecameSpare:
    """Host no stage from now on."""


@dataclass(frozen=True, slots=True)
class OfferState:
    """Peers have joined this stage: keep a snapshot of this step's state for them."""

    step: int
    joiners: tuple[PeerID, ...]


@dataclass(frozen=True, slots=True)
class Expelled:
    """This node is no longer a member. Rejoin with a new Ledger that declares the state it holds."""

    reason: str
    let_go: bool = False
    """This node asked to leave and was released, because others hold its state.

    A draining node that was not released may still be needed: rejoin with the state, repeat DrainWanted, and exit by
    the drain's deadline.
    """


@dataclass(frozen=True, slots=True)
class Learned:
    """A record was decided. It is for the journal, the status and this node's trainers."""

    record: Record


@dataclass(frozen=True, slots=True)
class Spread:
    """Publish an announcement on the run's topic. Delivery is optional."""

    announcement: Announcement


Effect: TypeAlias = (
    Send
    | StartReduce
    | ApplyStep
    | DiscardGradient
    | Admitted
    | BecameSpare
    | OfferState
    | Expelled
    | Learned
    | Spread
    | Blame
)
