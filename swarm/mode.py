"""The seam behind which every way of training stands. The node implements RunContext, a mode implements Mode.

A mode is a package with a class that has these methods, a table in the run file (`protocols.run.tables`) and an entry in
`node.modes`; docs/modes.md shows a whole one. Neither side imports the other, and nothing here loads torch. What a mode says
of itself to the command line is a `swarm.mode_info.ModeInfo`.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

import trio

from murmura.protocols.answers import Answers
from murmura.protocols.contributions.ledger import Ledger
from murmura.protocols.earlier_names import formerly
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.links import IsRelayed, nobody_is_relayed
from murmura.protocols.ports import Directory, Host, Signer, VerifySignature
from murmura.protocols.run import RunSpec
from murmura.swarm.calls.endpoints import Endpoint
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.state.best import BestStore
from murmura.swarm.state.part import Part

if TYPE_CHECKING:
    from torch import Tensor

    from murmura.protocols.frames import TensorSpec
    from murmura.swarm.calls import Guard, Rates
    from murmura.swarm.hosting.compute import ComputeThread
    from murmura.swarm.models.cut import Cut
    from murmura.swarm.resources import Resources
    from murmura.swarm.state.abandoned import Abandoned
    from murmura.swarm.state.checkpoint import Checkpoint


class Lifecycle(Protocol):
    """The node's state machine, as far as a mode reports to it."""

    def needs_state(self, service: str, reason: str) -> None:
        """Something is missing before this node can take part: it is syncing."""
        ...

    def has_state(self, service: str, reason: str) -> None:
        """This node takes part fully: it is serving."""
        ...


class CheckpointStore(Protocol):
    """The node's checkpoints, as far as a mode uses them."""

    @property
    def enabled(self) -> bool: ...

    @property
    def best(self) -> BestStore:
        """The validation history and the best parameters, which are written with each checkpoint."""
        ...

    async def save_best(self) -> None:
        """Write what has changed in `best` now. Never raises."""
        ...

    async def offer(
        self, part: Part, compute: ComputeThread, *, last: bool = False, any_version: bool = False
    ) -> None:
        """Say that a part has reached its present version; returns when its copy is made, if one is due. Never raises.

        Args:
          any_version: other nodes need not write the same ones: it is due by time alone.
          last: the run ends with this version: it is written whatever the pace, and has been when this returns.
        """
        ...

    async def offer_own(self, part: Part, compute: ComputeThread) -> None:
        """The same for a part that no other node has, so that any version will do; returns when it is written. Never raises."""
        ...

    async def forget(self, part: str) -> None:
        """Delete what is on disk of a part that this node does not hold any more. Never raises."""
        ...

    @property
    def abandoned(self) -> Sequence[Abandoned]:
        """The work that this node has left behind."""
        ...

    async def abandon(self, part: Part, compute: ComputeThread, *, steps: int) -> Abandoned:
        """Keep a part apart from the others, before a state that lacks `steps` of it replaces it. Never raises."""
        ...

    async def forget_from(self, version: int) -> None:
        """Delete the checkpoints from this version on, so that an adopted state is the newest. Never raises."""
        ...

    async def scan(self, version_max: int | None = None) -> list[Checkpoint]:
        """Return what is on disk, newest first, the files not verified yet."""
        ...

    async def load(
        self, checkpoint: Checkpoint, expected: Mapping[str, TensorSpec] | None
    ) -> dict[str, Tensor] | None:
        """Verify and load one; None when it is refused, which has been told then."""
        ...

    def put_aside(self) -> str:
        """Keep what is on disk where it is not found again, in place of what was put aside before; return where."""
        ...


@formerly(wishes="options", life="lifecycle", keeper="checkpoints")
@dataclass(frozen=True, slots=True, kw_only=True)
class RunContext:
    """What a mode gets from the node, for as long as the node lives."""

    run: RunSpec
    signer: Signer
    verify: VerifySignature
    host: Host
    directory: Directory
    guard: Guard
    rates: Rates
    run_key: bytes | None
    """None for a public run."""
    options: NodeOptions
    founding: Callable[[], Any]
    """`await founding()` is true when this node begins the run, false when it joins it; known after a while."""
    folder: Path
    """Of this run, private to this node."""
    lifecycle: Lifecycle
    refuses_work: Callable[[], str | None]
    """Why this node takes no new work just now, or None."""
    rng: random.Random
    checkpoints: CheckpointStore
    unix_s: Callable[[], float]
    """Wall clock, where something must grow over this node's restarts."""
    is_relayed: IsRelayed = nobody_is_relayed
    """Whether we reach a peer through others only; of ourselves, whether that is how members reach us."""
    proven: Callable[[bytes], None] = lambda evidence: None
    """Told of evidence that a peer has lied (`protocols.verification.evidence`): the node bans it, and tells the others."""
    contributions: Ledger = field(default_factory=Ledger)
    """Takes the work that the mode accepts from each member."""
    members_known: int = 0
    """Other members that this node remembers from before it started."""
    fitting_stages: tuple[int, ...] = ()
    """The stages that this node's memory can hold, largest first; empty if that is unknown."""
    fetch_weights: Callable[[Cut], Awaitable[None]] | None = None
    """Waits until a stage's pretrained weights are on disk; None if all are."""
    ended: Callable[[], Awaitable[None]] = trio.sleep_forever
    """Waits until the run is said to be over, so that a node without data can fetch the model."""

    @property
    def me(self) -> PeerID:
        return self.signer.peer_id


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """How a mode is doing: the same facts for all of them, kept at hand, so that saying them costs nothing."""

    in_run: bool = False
    """Others count on this node."""
    role: str = ""
    """What it does, in a word or two: `stage 1`, `trains`, `experts`."""
    step: int | None = None
    """Optimizer steps: of the run where peers share them, else this peer's own."""
    steps: int | None = None
    finished: bool | None = None
    """The model and its validation loss are final. None in a mode that is finished at its last step."""
    loss: float | None = None
    """Of training, lately."""
    held_out_loss: float | None = None
    answers: Answers | None = None
    """Of the final model, in a run on conversations."""
    samples_trained: int | None = None
    """By this node since it started, in a mode whose `step` may stand still meanwhile."""
    samples_per_second: float | None = None
    steps_per_second: float | None = None
    """Of the run, if the mode measures it; otherwise the time left is estimated from `step`."""
    speedup: float | None = None
    """The run's throughput over this machine's alone: recently, or overall once it has finished."""
    peers: int = 0
    """That take part, as far as this node knows, itself included."""
    waiting_for: str | None = None
    resting: bool = False
    """No step is due, though nothing is wrong: it waits for the peers to begin with, for somebody to ask, or for a long step."""
    problems: tuple[str, ...] = ()
    """What a person should look at."""
    diverged: bool = False
    """Training produces NaN or infinity; `problems` has the details."""
    warnings: tuple[str, ...] = ()
    """Advice that does not make the node unhealthy."""


class Mode(Protocol):
    """One way of training, on one node. The object lives as long as the node; `run` is called again after it raised."""

    @property
    def name(self) -> str:
        """The table in the run file, the topic in the directory, and the section in the status."""
        ...

    @property
    def limits(self) -> Limits:
        """Bounds on what is received as answers, and on what `wire` receives as far as an endpoint says nothing else."""
        ...

    @property
    def batch_max(self) -> int:
        """Tasks of one kind that the compute thread may join."""
        ...

    def wire(self) -> Mapping[str, Endpoint]:
        """Name the services that peers may call. The node registers each name once and keeps it."""
        ...

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Take part until cancelled."""
        ...

    async def drain(self, deadline_s: float) -> None:
        """Take nothing new, finish or hand over what is held, withdraw announcements. Still running meanwhile."""
        ...

    def progress(self) -> Progress:
        """Say how it goes. O(1): strangers may ask."""
        ...

    def detail(self) -> dict[str, Any]:
        """Return the mode's own rows of the status, plain data, for the node's owner only."""
        ...

    def parts(self) -> Sequence[Part]:
        """Return what this node holds, complete parts only."""
        ...

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write the model as one safetensors file and return facts about it. Raises ExportRefusedError, OSError."""
        ...


@runtime_checkable
class Judging(Protocol):
    """What a mode of verified runs has besides."""

    def judges(self) -> Collection[PeerID]:
        """Return the peers whose verdicts on others count, as far as this node knows."""
        ...


@runtime_checkable
class RemembersJudges(Protocol):
    """A `Judging` mode that also knows the judges that are absent."""

    def is_judge(self, peer: PeerID) -> bool: ...


class ExportRefusedError(Exception):
    """There is nothing to export just now; the text says why."""


class StageMissingError(ExportRefusedError):
    """No member supplied a stage of the model."""
