"""Interface between the node, which provides `RunContext`, and a training `Mode`.

A mode is a package with a `Mode` class, a run file table (`protocols.run.tables`), an entry in
`node.modes` and a `swarm.mode_info.ModeInfo` for the CLI. See docs/contributing/extending.md for a full example.
Neither side imports the other, and this module does not import torch.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, runtime_checkable

import trio

from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID
from murmura.protocols.learning.answers import Answers
from murmura.protocols.member.contributions.ledger import Ledger
from murmura.protocols.models.model_standing import ModelStanding
from murmura.protocols.run import RunSpec
from murmura.protocols.status.mode import ProgressStatus
from murmura.protocols.wire.links import IsRelayed, nobody_is_relayed
from murmura.protocols.wire.ports import Directory, Host, Signer, VerifySignature
from murmura.swarm.inputs.data.source import DataSource, LocalSource, RunData
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.mode_info import Forecast, NodeOptions
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.part import Part

if TYPE_CHECKING:
    from torch import Tensor

    from murmura.protocols.frames import TensorSpec
    from murmura.swarm.inputs.data.shards.feed import Feed
    from murmura.swarm.inputs.models.cut import Cut
    from murmura.swarm.runtime.calls import Guard, Rates
    from murmura.swarm.runtime.hosting.compute import ComputeThread
    from murmura.swarm.runtime.resources import Resources
    from murmura.swarm.runtime.state.abandoned import Abandoned
    from murmura.swarm.runtime.state.checkpoint import Checkpoint
    from murmura.swarm.training.learner.learner import Learner


_Result = TypeVar("_Result")


class Lifecycle(Protocol):
    """The part of the node's state machine that a mode reports to."""

    def needs_state(self, service: str, reason: str) -> None:
        """Report that the node is syncing: it lacks state that it needs to participate."""
        ...

    def has_state(self, service: str, reason: str) -> None:
        """Report that the node is serving: it participates fully."""
        ...


class CheckpointStore(Protocol):
    """The checkpoint operations available to a mode."""

    @property
    def enabled(self) -> bool: ...

    @property
    def best(self) -> BestStore:
        """The validation history and the best parameters, which are written with each checkpoint."""
        ...

    async def save_best(self) -> None:
        """Write pending changes to `best` now. Never raises."""
        ...

    async def store(self, name: str, write: Callable[[], object]) -> None:
        """Run `write` in a thread. If it raises OSError, it is repeated once the disk has room.

        Args:
          name: Describes the result to the operator, as in `the score`.
        """
        ...

    async def with_room(self, attempt: Callable[[], Awaitable[_Result]]) -> _Result:
        """Repeat an attempt while a full disk causes its error, and report that in the status."""
        ...

    async def offer(
        self, part: Part, compute: ComputeThread, *, last: bool = False, any_version: bool = False
    ) -> None:
        """Checkpoint a part's current version if due. Returns once it is copied. Never raises.

        Args:
          any_version: Schedule by time alone; other nodes need not save the same versions.
          last: This is the run's final version. Always save it, and wait for the write.
        """
        ...

    async def offer_own(self, part: Part, compute: ComputeThread) -> None:
        """Like `offer`, at any version, for a part no other node has. Awaits the write. Never raises."""
        ...

    async def save(self, part: Part, compute: ComputeThread) -> bool:
        """Write a part now, unless that version is stored. Return False on failure."""
        ...

    def retain(self, parts: Collection[str]) -> None:
        """Keep the newest checkpoint of each of these parts, however old it is."""
        ...

    async def forget(self, part: str) -> None:
        """Delete the checkpoints of a part that this node no longer holds. Never raises."""
        ...

    @property
    def abandoned(self) -> Sequence[Abandoned]:
        """The states set aside by `abandon`."""
        ...

    async def abandon(self, part: Part, compute: ComputeThread, *, steps: int) -> Abandoned:
        """Save a part separately before a state lacking `steps` of its steps replaces it. Never raises."""
        ...

    async def conclude(self, final: Sequence[Part], *, unused: str) -> None:
        """If a run's final parts are stored, delete an unused part, and what only a crash would need."""
        ...

    async def forget_from(self, version: int) -> None:
        """Delete checkpoints from this version on, so an adopted state is the newest. Never raises."""
        ...

    async def scan(self, version_max: int | None = None) -> list[Checkpoint]:
        """List the checkpoints on disk, newest first, without verifying their files."""
        ...

    async def load(
        self, checkpoint: Checkpoint, expected: Mapping[str, TensorSpec] | None
    ) -> dict[str, Tensor] | None:
        """Verify and load a checkpoint. If it is rejected, report that and return None."""
        ...

    def put_aside(self) -> str:
        """Move all checkpoints to a backup location, replacing any earlier backup. Return its path."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class RunContext:
    """The services and settings that a node provides to its mode, valid for the mode's lifetime."""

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
    """`await founding()` waits until it is known whether this node creates the run (True) or joins it."""
    folder: Path
    """This node's private directory for the run."""
    lifecycle: Lifecycle
    refuses_work: Callable[[], str | None]
    """Returns why the node currently refuses new work, or None."""
    rng: random.Random
    checkpoints: CheckpointStore
    unix_s: Callable[[], float]
    """Wall clock, for values that must increase across restarts."""
    is_relayed: IsRelayed = nobody_is_relayed
    """Whether a peer is reachable only through a relay. For our own ID, whether this node is."""
    proven: Callable[[bytes], None] = lambda evidence: None
    """Reports proof of cheating (`protocols.verification.evidence`). The node bans and broadcasts."""
    contributions: Ledger = field(default_factory=Ledger)
    """Records the work that the mode accepts from each member."""
    members_known: int = 0
    """Number of other members remembered from before this start."""
    was_alone: Callable[[], bool] = lambda: False
    """Whether this node has created the run, and has never met another member."""
    fitting_stages: tuple[int, ...] = ()
    """The stages that this node's memory can hold, largest first; empty if that is unknown."""
    can_hold: Callable[[Forecast], bool] = lambda part: True
    """Whether a part of this size fits in this node's memory."""
    is_owners: bool = False
    """This machine has the run's owner key."""
    siblings: tuple[PeerID, ...] = ()
    """If this machine has a node per device: all of them, with the operator's own first."""
    fetch_weights: Callable[[Cut], Awaitable[None]] | None = None
    """Waits until a stage's pretrained weights are on disk; None if all are."""
    prefetch_weights: Callable[[Cut], Awaitable[None]] | None = None
    """Like `fetch_weights`, for a stage that this node can do without. Raises DataError."""
    can_fetch_weights: Callable[[Cut], Awaitable[bool]] | None = None
    """Whether `fetch_weights` would find a source for them now."""
    has_weights: Callable[[Cut], Awaitable[bool]] | None = None
    """Whether this node can supply them without other members."""
    is_downloading: Callable[[], bool] = lambda: False
    """Whether a download of the run's files is advancing."""
    ended: Callable[[], Awaitable[None]] = trio.sleep_forever
    """Waits until the run is reported finished, so that a node without data can fetch the model."""
    has_begun: Callable[[], bool] = lambda: False
    """Whether others have begun training. A node without a model must then wait for theirs."""
    feed: Feed | None = None
    """Supplies the rows of a sharded corpus to a node that trains. Modes use it through `source`."""
    name: str = ""
    """The machine's display name, if it has one."""
    name_of: Callable[[PeerID], str] = lambda peer: peer.short
    """Returns a member's display name."""
    excludes: Callable[[PeerID], bool] = lambda peer: False
    """Whether a peer is banned, or is not on the run's allowlist."""
    is_expelled: Callable[[PeerID], bool] = lambda peer: False
    """Whether the run's owner has banned a peer."""
    files: GivenFiles = field(default_factory=GivenFiles)
    """The files that this node serves to members by hash."""
    may_reuse: Callable[[Path], bool] = lambda folder: True
    """Whether this run's members may get files from another run's directory. Blocks."""
    gpu_full: Callable[[], None] = lambda: None
    """Reports that the mode has stopped for lack of GPU memory. The node restarts once there is more."""
    is_founder: bool = False
    """The other members were invited by, or told to join, this node. A restart does not change it."""
    owner_node: Callable[[], PeerID | None] = lambda: None
    """Returns the member that has proved that it has the run's owner key."""
    before_score: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Lets the node export the final model, which the mode is about to score."""
    take_model: Callable[[], Learner | None] = lambda: None
    """Returns, only once, the model of the previous phase: see `KeepsModel`."""

    @property
    def me(self) -> PeerID:
        return self.signer.peer_id

    @property
    def source(self) -> DataSource:
        """Prepares the samples of coming steps. Local data is always ready."""
        return self.feed or LocalSource(self._read_data)

    async def open_data(self) -> RunData:
        """Read and verify the run's data, waiting for disk space if necessary. Raises DataError."""
        return await self.source.opened()

    async def _read_data(self) -> RunData:
        def read() -> RunData:
            from murmura.swarm.inputs.kinds.opening import read_data  # loads numpy

            return read_data(
                self.run,
                path=self.options.data,
                kept_in=self.folder,
                memory_max_bytes=self.options.memory_max_bytes,
            )

        # A pattern may match a whole file system, so a stopping node does not wait for the read.
        return await self.checkpoints.with_room(
            lambda: trio.to_thread.run_sync(read, abandon_on_cancel=True)
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class Progress:
    """Status fields common to all modes. Modes keep them up to date, so reporting is cheap."""

    in_run: bool = False
    """Whether other peers rely on this node."""
    role: str = ""
    """The node's role in a word or two: `stage 1`, `trains`, `experts`."""
    step: int | None = None
    """Optimizer steps completed: global if peers share steps, otherwise local."""
    steps: int | None = None
    finished: bool | None = None
    """Whether the model and validation loss are final. None if the mode ends at its last step."""
    loss: float | None = None
    """Recent training loss."""
    held_out_loss: float | None = None
    answers: Answers | None = None
    """Evaluation of the final model's answers, in a run on conversations."""
    samples_trained: int | None = None
    """Samples trained by this node since it started, for modes whose `step` may stall meanwhile."""
    samples_per_second: float | None = None
    steps_per_second: float | None = None
    """The run's step rate, if measured. Otherwise the remaining time is estimated from `step`."""
    speedup: float | None = None
    """The run's throughput over this machine's alone: recently, or overall once it has finished."""
    peers: int = 0
    """Number of known participants, including this node."""
    waiting_for: str | None = None
    resting: bool = False
    """Healthy, but no step is due: waiting for the initial peers, for requests or for a long step."""
    problems: tuple[str, ...] = ()
    """Problems that need the operator's attention."""
    diverged: bool = False
    """Training has diverged; `problems` has the details."""
    warnings: tuple[str, ...] = ()
    """Advice that does not make the node unhealthy."""
    disputed: bool = False
    """A host is accused of wrong results, so even the last step may be undone."""
    only_follows: bool = False
    """It has no work that could change the result, so members need not wait for it to save theirs."""

    def status(self) -> ProgressStatus:
        return {
            "in_run": self.in_run,
            "role": self.role,
            "step": self.step,
            "steps": self.steps,
            "finished": self.finished,
            "loss": self.loss,
            "held_out_loss": self.held_out_loss,
            "answers": asdict(self.answers) if self.answers else None,
            "samples_trained": self.samples_trained,
            "samples_per_second": self.samples_per_second,
            "steps_per_second": self.steps_per_second,
            "speedup": self.speedup,
            "peers": self.peers,
            "waiting_for": self.waiting_for,
            "resting": self.resting,
            "problems": list(self.problems),
            "diverged": self.diverged,
            "warnings": list(self.warnings),
            "disputed": self.disputed,
            "only_follows": self.only_follows,
        }


class Mode(Protocol):
    """A training mode on one node, for one phase of the run. The node calls `run` again if it raises."""

    @property
    def name(self) -> str:
        """The name of the mode's run file table, DHT topic and status section."""
        ...

    @property
    def limits(self) -> Limits:
        """Size limits for responses, and for requests to endpoints that do not set their own."""
        ...

    @property
    def batch_max(self) -> int:
        """Maximum number of tasks of one kind that the compute thread may batch."""
        ...

    def wire(self) -> Mapping[str, Endpoint]:
        """Return the services that peers may call. The node registers each name once, permanently."""
        ...

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Participate in the run until cancelled."""
        ...

    async def drain(self, deadline_s: float) -> None:
        """Refuse new work, finish or hand off the rest, withdraw announcements. `run` is still active."""
        ...

    def progress(self) -> Progress:
        """Return the current progress. Must be O(1), because non-members can request it."""
        ...

    def detail(self) -> Mapping[str, object]:
        """Return the mode's status section as plain data. Only the node's owner sees it.

        The built-in modes declare their keys in `protocols.status`; any other dict will do.
        """
        ...

    def parts(self) -> Sequence[Part]:
        """Return the complete parts that this node holds."""
        ...

    async def export(self, path: Path, options: Mapping[str, Any]) -> dict[str, Any]:
        """Write one safetensors file and return a summary. Raises ExportRefusedError or OSError."""
        ...


@runtime_checkable
class Judging(Protocol):
    """Additional interface of modes that support verified runs."""

    def judges(self) -> Collection[PeerID]:
        """Return the known peers whose verdicts count."""
        ...


@runtime_checkable
class RemembersJudges(Protocol):
    """A `Judging` mode that also knows the judges that are absent."""

    def is_judge(self, peer: PeerID) -> bool: ...


@runtime_checkable
class Publishing(Protocol):
    """Additional interface of modes in which a member can take back what it has contributed."""

    async def set_published(self, *, published: bool) -> int:
        """Withdraw or publish, and return how many members confirm. Raises NotReadyError, OSError."""
        ...


@runtime_checkable
class Replicating(Protocol):
    """Additional interface of modes whose members still exchange results after they have finished."""

    def is_replicating(self) -> bool:
        """Tell whether this node or a connected member lacks a result that the other has."""
        ...


@runtime_checkable
class Concluding(Protocol):
    """Additional interface of modes whose members end with one model, which the node then records.

    Its `export` passes `ExportOptions.of(options)` to `write_export`, which verifies that record.
    """

    def final_name(self) -> str | None:
        """Name the members' agreement on the final model; None while the model may still change.

        The name outlasts restarts. It changes only if this node has finished apart from the other
        members, and has adopted their result.
        """
        ...


@runtime_checkable
class KeepsModel(Protocol):
    """Additional interface of modes that keep their frozen weights loaded for a new length or rate."""

    def loaded_model(self) -> Learner | None: ...


@runtime_checkable
class StoresResults(Protocol):
    """Additional interface of modes that store more than checkpoints."""

    def unsaved(self) -> Mapping[str, str]:
        """Return what a stop would lose now, each with the reason."""
        ...


@runtime_checkable
class ServesResults(Protocol):
    """Additional interface of modes and duties whose members copy each other's results as files."""

    def result_files(self) -> Mapping[str, str] | None:
        """Return the hash and a description of each result here; None if they are not loaded."""
        ...


@dataclass(frozen=True, slots=True)
class Handover:
    """Where the state of a member that has left is now."""

    stage: int | None
    """None in a mode without stages."""
    step: int
    holders: tuple[PeerID, ...]
    """Empty if the handover failed."""
    remaining: tuple[str, ...] = ()
    """What no other member has stored, as in `the base weights of stage 1`."""


@runtime_checkable
class Forceable(Protocol):
    """Additional interface of modes that may wait for members that never return."""

    def stop_waiting(self) -> str | None:
        """Continue without the missing members, and say what is lost. Raises NotReadyError."""
        ...


@runtime_checkable
class Replacing(Forceable, Protocol):
    """Additional interface of modes that cannot continue without the state of certain members."""

    async def hand_over(self) -> Handover | None:
        """Leave the run once others have this node's state, however long it takes. Raises NotReadyError."""
        ...


@runtime_checkable
class Recovering(Protocol):
    """Additional interface of `Forceable` modes in which `stop_waiting` takes effect later."""

    async def recovered(self) -> None:
        """Return once it has. Raises NotReadyError if something else prevents that."""
        ...


@runtime_checkable
class Audited(Protocol):
    """Additional interface of modes that check steps after they have committed them."""

    async def standing(self, step: int) -> ModelStanding:
        """Judge the model after a step of the run's present history."""
        ...


class Duty(Protocol):
    """A mode's work that needs no model and no torch. The node runs it while the mode does not run.

    The methods are those of `Mode`, and the limits must be the mode's. It may also be `Publishing`.
    """

    @property
    def limits(self) -> Limits: ...

    @property
    def problem(self) -> str:
        """What needs the operator's attention; empty if nothing does."""
        ...

    def wire(self) -> Mapping[str, Endpoint]: ...

    async def run(
        self, resources: Resources, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None: ...

    async def drain(self, deadline_s: float) -> None: ...

    def detail(self) -> Mapping[str, object]: ...


class RestartNeededError(Exception):
    """A mode has ended in order to be started again. This is not a failure."""


class NotReadyError(Exception):
    """The mode cannot do that yet. The message gives the reason."""


class LastHolderError(NotReadyError):
    """The node keeps running, because no other member has stored these things."""

    def __init__(self, remaining: Sequence[str]) -> None:
        super().__init__(f"only this node has {'; '.join(remaining)}")
        self.remaining = tuple(remaining)


class ExportRefusedError(Exception):
    """The model cannot be exported right now. The message gives the reason."""


class StageMissingError(ExportRefusedError):
    """No member supplied a stage of the model."""
