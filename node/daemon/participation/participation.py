"""The side of a node that belongs to its run."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path

import trio

from murmura.node.daemon.files.transfers import Transfers
from murmura.node.daemon.joining.joining import Joining
from murmura.node.daemon.joining.names import Names
from murmura.node.daemon.participation.curves import Curves
from murmura.node.daemon.security.allowlist import Allowlist
from murmura.node.daemon.security.evidence import EvidenceService
from murmura.node.http.farewell import Farewell
from murmura.node.machine.host.paths import default_state_dir
from murmura.node.machine.machine import Machine
from murmura.node.services import Trains
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.node.stored.history.timeline import Timeline
from murmura.node.stored.run.begun import StartMarker
from murmura.node.stored.run.join_command import JoinCommand, join_command
from murmura.node.stored.run.membership import Membership
from murmura.node.stored.run_file.file_places import with_model_folder
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.member.contributions.ledger import Ledger
from murmura.protocols.member.contributions.report import ContributionsReport
from murmura.protocols.member.health import Health
from murmura.protocols.owner.amendments.chain import Chain
from murmura.protocols.run import RunSpec
from murmura.swarm.mode import Progress
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.calls.endpoints import Endpoints
from murmura.swarm.runtime.system.readings import on_battery


@dataclass(frozen=True, slots=True, kw_only=True)
class Saved:
    """The model that a job has written."""

    path: Path
    steps: int
    """The run's length at that time, which an amendment may change."""
    step: int | None = None
    """That of the model, if it is not the last."""


@dataclass(slots=True, kw_only=True)
class Participation:
    """A machine's part in one run. Each piece of state has one owner and is not duplicated."""

    machine: Machine
    membership: Membership
    caller: Caller
    """For the services of the run. Those of a mode belong to a phase: see `phase_caller`."""
    joining: Joining
    names: Names
    allowlist: Allowlist
    """The admitted peers, in a restricted run."""
    transfers: Transfers
    checkpoints: Checkpoints

    new_epoch: bool = False
    """The operator allows resuming without a quorum, for this start only."""
    skip_reason: str = ""
    """Why this node is only a helper in a later run of its team."""
    begun: StartMarker | None = None
    """None until the run is known."""
    evidence: EvidenceService | None = None
    """In a verified run, once it is running. It starts before training, which a pause may delay."""
    owner_node: PeerID | None = None
    """The other node that has last proved that it has the run's owner key."""
    is_previewing: bool = False
    """`murmura join` only asks the members about the run, and starts the real node afterwards."""
    is_leaving: bool = False
    """`murmura leave` is in progress, so other leavers must not rely on this node."""
    applying: int | None = None
    """The number of an amendment, from the end of the old phase until the run advances again."""
    had_finished: bool = False
    """Training was finished when the node drained. A mode that has ended no longer tells."""
    is_to_save: bool = False
    """A job writes the final model, so the operator need not."""
    before_score: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Such a job sets it, to write the model before the mode scores it."""
    saved: Saved | None = None
    reported_data: str = ""
    """What a member calls the run's data."""

    farewell: Farewell = field(default_factory=Farewell)
    health: Health = field(default_factory=Health)
    curves: Curves = field(default_factory=Curves)
    timeline: Timeline = field(default_factory=Timeline)
    ledger: Ledger = field(default_factory=Ledger)
    contributions: ContributionsReport = field(default_factory=ContributionsReport)
    """The ledger's table as of the last second, so that answering a request is cheap."""

    @property
    def peer_id(self) -> PeerID:
        return self.machine.peer_id

    @property
    def run(self) -> RunSpec:
        """The run. Raises NodeError before it is known: wait for `joining.run_known`."""
        return self.membership.run

    @property
    def training(self) -> Trains | None:
        """The service that trains or helps, once it exists. It may be restarting."""
        return self.machine.services.training

    @property
    def has_left(self) -> bool:
        """Whether `murmura leave` has succeeded, and the node is shutting down."""
        lifecycle = self.machine.lifecycle
        return self.is_leaving and not (lifecycle.takes_work or lifecycle.starts_again)

    def amendments(self) -> Chain | None:
        """Read the stored ones. Return None if the run is unknown, or has no owner."""
        run = self.membership.original
        if run is None or not run.security.owner_key:
            return None
        return Store(self.membership.folder, run).newest()

    def key_directories(self) -> Iterator[Path]:
        """Yield where this machine may have the run's owner key."""
        yield self.machine.paths.state_dir
        if not self.membership.addresses:  # the run began here
            yield default_state_dir(os.environ)  # where `murmura new` keeps its key

    def owner_key(self) -> PeerID | None:
        return chain.owner if (chain := self.amendments()) else None

    def progress(self) -> Progress:
        """The training progress; empty before training starts."""
        return training.progress() if (training := self.training) else Progress()

    def must_stay_awake(self) -> bool:
        """Also while it downloads or waits for members, but not on battery or if it cannot train."""
        if not (self.machine.config.keep_awake and self.machine.pausing.training_begun):
            return False
        progress = self.progress()
        is_stuck = progress.diverged or (progress.problems and not progress.in_run)
        return not (progress.finished or is_stuck or on_battery())

    def local_run(self) -> RunSpec:
        """Return the run with its model's path on this machine."""
        return with_model_folder(self.run, self.machine.config.model, self.membership.folder)

    def join_command(self) -> JoinCommand:
        return join_command(self.membership, self.machine.config, self.transfers.data_place)

    def phase_caller(self, limits: Limits | None = None) -> Caller:
        return self.machine.new_caller(self.run.phase_id, self.membership.run_key, limits)

    def phase_endpoints(self, limits: Limits) -> Endpoints:
        return self._endpoints_in(self.run.phase_id, limits)

    def run_endpoints(self, limits: Limits) -> Endpoints:
        """Return endpoints that members reach in any phase of the run."""
        return self._endpoints_in(self.membership.run_id, limits)

    def _endpoints_in(self, scope: RunID, limits: Limits) -> Endpoints:
        return Endpoints(
            self.machine.host,
            scope,
            run_key=self.membership.run_key,
            guard=self.machine.guard,
            rates=self.machine.rates,
            limits=limits,
        )
