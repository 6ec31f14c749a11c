"""The container of a node's subsystems, filled by the composition root and read by services."""

from __future__ import annotations

import random
import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from murmura.node.assembly.curves import Curves
from murmura.node.assembly.network import Network
from murmura.node.errors import NodeError
from murmura.node.history.timeline import Timeline
from murmura.node.host.clock import ClockSkew, WallClock
from murmura.node.host.config import NodeConfig
from murmura.node.host.lag import LagMeter
from murmura.node.host.limits import MemoryLimit, Usage
from murmura.node.host.paths import Paths
from murmura.node.lifecycle.duplicate import DuplicateWatch
from murmura.node.lifecycle.introductions import Introductions
from murmura.node.lifecycle.overtime import Overtime
from murmura.node.lifecycle.pausing import PausingService
from murmura.node.lifecycle.state import NodeLifecycle
from murmura.node.p2pd.relay import Relay
from murmura.node.run.begun import Begun
from murmura.node.run.checkpoints import Checkpoints
from murmura.node.run.membership import Membership
from murmura.node.security.allowlist import Allowlist
from murmura.node.security.banning import Banning
from murmura.node.security.evidence import EvidenceService
from murmura.node.services import Computes, ServiceGroup, Trains
from murmura.protocols.contributions.ledger import Ledger
from murmura.protocols.contributions.report import Report
from murmura.protocols.duplicate import Start
from murmura.protocols.health import Health
from murmura.protocols.ids import PeerID
from murmura.protocols.ports import Directory, Host, Signer
from murmura.protocols.reach import Reach, Way
from murmura.protocols.run import RunSpec
from murmura.swarm.calls.pauses import CallPauses
from murmura.swarm.files.giving import GivenFiles
from murmura.swarm.hosting.progress import Activity, TaskProgress
from murmura.swarm.mode import Progress

if TYPE_CHECKING:
    from murmura.swarm.calls import Caller, Guard, Rates

_LONG_TASK_S: Final = 2.0


class ReportsStatus(Protocol):
    """A component with its own section in the node's status."""

    def status(self) -> dict[str, Any]: ...


@dataclass(slots=True, kw_only=True)
class Dialled:
    """The result of the last attempt to reach a bootstrap address."""

    address: str
    ok: bool
    reason: str
    """A human-readable failure reason; empty on success."""
    at_s: float
    """trio's clock."""


@dataclass(slots=True, kw_only=True)
class Node:
    """A running node. Each piece of state has one owner and is not duplicated."""

    config: NodeConfig
    paths: Paths
    signer: Signer
    membership: Membership
    network: Network
    caller: Caller
    relay: Relay
    """Relays connections between members that cannot dial each other."""
    guard: Guard
    """Shared by all services, so that its limits apply to their total."""
    rates: Rates
    """The operator's bandwidth limits, shared by every Caller and Service."""
    call_pauses: CallPauses
    """Pauses calls to a peer while its connection is replaced. Shared by every Caller."""
    lifecycle: NodeLifecycle
    rng: random.Random
    services: ServiceGroup
    checkpoints: Checkpoints
    pausing: PausingService
    banning: Banning
    allowlist: Allowlist
    """The admitted peers, in a restricted run."""
    memory: MemoryLimit
    descriptors_max: int
    clock: WallClock
    started_unix_s: float
    """Wall clock time, as read at startup."""
    started_s: float
    """trio's clock, for durations."""
    data_place: str = ""
    """Where the operator keeps the run's data. After an amendment, `config` names a stored copy."""
    given: GivenFiles = field(default_factory=GivenFiles)
    """The run's model and text files that this node serves to members."""
    had_finished: bool = False
    """Training was finished when the node drained. A mode that has ended no longer tells."""
    serves_corpus: bool = False
    """Members can download shards from the operator's copy."""
    evidence: EvidenceService | None = None
    """In a verified run, once it is running. It starts before training, which a pause may delay."""
    lag: LagMeter = field(default_factory=LagMeter)
    skew: ClockSkew = field(default_factory=ClockSkew)
    usage: Usage | None = None
    """The last measurement; the heartbeat takes it."""
    dialled: dict[str, Dialled] = field(default_factory=dict)
    """Keyed by address; bounded by the invite, the settings and the remembered peers."""
    run_known: trio.Event = field(default_factory=trio.Event)
    """Set once `membership.spec` is available, which triggers building the training services."""
    released: trio.Event = field(default_factory=trio.Event)
    """Set when every service has drained."""

    incarnation: int = field(default_factory=lambda: secrets.randbits(62))
    """Distinguishes this process from others with the same identity."""
    health: Health = field(default_factory=Health)
    duplicate: DuplicateWatch = field(default_factory=DuplicateWatch)
    names: dict[PeerID, str] = field(default_factory=dict)
    """The display names that peers have announced."""
    introductions: Introductions = field(default_factory=Introductions)
    """The connected peers that know we are a member. Peers relay only for known members."""
    reach: Reach = field(default_factory=Reach)
    """Whether others can dial this node."""
    overtime: Overtime = field(default_factory=Overtime)
    curves: Curves = field(default_factory=Curves)
    timeline: Timeline = field(default_factory=Timeline)
    ledger: Ledger = field(default_factory=Ledger)
    contributions: Report = field(default_factory=Report)
    """The ledger's table as of the last second, so that answering a request is cheap."""
    http: ReportsStatus | None = None
    """Serves metrics, health checks and the status page, if enabled."""
    begun: Begun | None = None
    """None until the run is known."""
    new_epoch: bool = False
    """The operator allows resuming without a quorum, for this start only."""
    fatal: NodeError | None = None
    """The error that stops this node, if it needs operator action."""
    founding_known: trio.Event = field(default_factory=trio.Event)
    """Set once it is known whether this node initializes the run (`membership.first`) or joins."""

    @property
    def start(self) -> Start:
        """This incarnation's start by the current wall clock, which may have synced after startup."""
        return Start(self.started_unix_s + self.clock.set_by_s, self.incarnation)

    @property
    def peer_id(self) -> PeerID:
        return self.signer.peer_id

    @property
    def host(self) -> Host:
        return self.network.host

    @property
    def directory(self) -> Directory:
        return self.network.directory

    @property
    def run(self) -> RunSpec:
        """The run. Raises NodeError before it is known: wait for `run_known`."""
        if self.membership.spec is None:
            raise NodeError("the run file has not been fetched from a peer yet")
        return self.membership.spec

    def is_relayed(self, peer: PeerID) -> bool:
        """Return whether a peer is reached only by relay, or, for our own ID, whether we are."""
        relayed = self.network.relayed_peers()
        if peer == self.peer_id:
            return bool(relayed) and self.reach.way is Way.RELAYED
        return peer in relayed

    def progress(self) -> Progress:
        """The training progress; empty before training starts."""
        for member in self.services.members:
            if isinstance(member.service, Trains):
                return member.service.progress()
        return Progress()

    @property
    def task_seconds(self) -> float:
        """How long the compute threads have spent on one task; 0 when idle."""
        for member in self.services.members:
            if isinstance(member.service, Trains):
                return member.service.task_seconds
        return 0.0

    def _activities(self) -> list[Activity]:
        services = (member.service for member in self.services.members)
        return [each for s in services if isinstance(s, Computes) for each in s.activities()]

    def stalled_seconds(self) -> float:
        """Return the longest time that a running compute task has gone without progress."""
        return max((each.stalled_seconds() for each in self._activities()), default=0.0)

    def long_task(self) -> TaskProgress | None:
        """Return the position of a step or evaluation that takes long enough to be worth showing."""
        tasks = (each.progress for each in self._activities())
        return next((task for task in tasks if task and task.seconds >= _LONG_TASK_S), None)

    @property
    def trains(self) -> bool:
        """Whether training has started: a mode exists and is running or restarting."""
        return any(isinstance(member.service, Trains) for member in self.services.members)

    def refuses_work(self) -> str | None:
        """Why this node rejects new work, or None. Services send it with "busy" or "draining"."""
        if not self.lifecycle.takes_work:
            return "this node is leaving"
        return self.memory.reason
