"""The bag of a node's subsystems. Only the composition root fills it; services take from it what they need."""

from __future__ import annotations

import random
import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol

import trio

from murmura.node.assembly.network import Network
from murmura.node.assembly.pace import Pace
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
from murmura.node.run.checkpoints import Checkpoints
from murmura.node.run.membership import Membership
from murmura.node.security.allowlist import Allowlist
from murmura.node.security.banning import Banning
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
    """What has a part of its own in the node's status."""

    def status(self) -> dict[str, Any]: ...


@dataclass(slots=True, kw_only=True)
class Dialled:
    """How the last attempt to reach one bootstrap address went."""

    address: str
    ok: bool
    reason: str
    """Why it failed, for people; empty when it did not."""
    at_s: float
    """trio's clock."""


@dataclass(slots=True, kw_only=True)
class Node:
    """One running node. One fact, one owner: nothing in here is kept twice."""

    config: NodeConfig
    paths: Paths
    signer: Signer
    membership: Membership
    network: Network
    caller: Caller
    relay: Relay
    """Carries connections between members that cannot dial each other."""
    guard: Guard
    """One for all services, so that its bounds hold over them together."""
    rates: Rates
    """The volunteer's bounds on traffic; every Caller and Service of this node gets it."""
    call_pauses: CallPauses
    """Of the calls to single peers, while the connection to one is replaced; every Caller gets it."""
    lifecycle: NodeLifecycle
    rng: random.Random
    services: ServiceGroup
    checkpoints: Checkpoints
    pausing: PausingService
    banning: Banning
    """Whom this node does not hear."""
    allowlist: Allowlist
    """Whom it hears, in a run that is for certain people."""
    memory: MemoryLimit
    descriptors_max: int
    clock: WallClock
    started_unix_s: float
    """By the wall clock as it was then."""
    started_s: float
    """trio's clock, for durations."""
    data_place: str = ""
    """Where the operator keeps the run's data. After an amendment, `config` names a stored copy."""
    given: GivenFiles = field(default_factory=GivenFiles)
    """Of the run's model and text, what members may have from here."""
    lag: LagMeter = field(default_factory=LagMeter)
    skew: ClockSkew = field(default_factory=ClockSkew)
    usage: Usage | None = None
    """The last measurement; the heartbeat takes it."""
    dialled: dict[str, Dialled] = field(default_factory=dict)
    """By address; bounded by the invite, the settings and what is remembered."""
    run_known: trio.Event = field(default_factory=trio.Event)
    """Set once `membership.spec` is there; services of training are built then."""
    released: trio.Event = field(default_factory=trio.Event)
    """Set when every service has drained."""

    incarnation: int = field(default_factory=lambda: secrets.randbits(62))
    """Of this life of the node: another process with our identity has another one."""
    health: Health = field(default_factory=Health)
    duplicate: DuplicateWatch = field(default_factory=DuplicateWatch)
    names: dict[PeerID, str] = field(default_factory=dict)
    """What people call the machines of the run, as far as they have said."""
    introductions: Introductions = field(default_factory=Introductions)
    """Those of the connected who know that we are a member: they relay for no others."""
    reach: Reach = field(default_factory=Reach)
    """Whether others can dial this node."""
    overtime: Overtime = field(default_factory=Overtime)
    pace: Pace = field(default_factory=Pace)
    timeline: Timeline = field(default_factory=Timeline)
    ledger: Ledger = field(default_factory=Ledger)
    contributions: Report = field(default_factory=Report)
    """The ledger's table as of the last second, so that answering a request is cheap."""
    http: ReportsStatus | None = None
    """Metrics, health and the page, where the settings want them."""
    new_epoch: bool = False
    """Of this start: an operator lets the run go on without a majority."""
    fatal: NodeError | None = None
    """Why this node has to leave, when it is for a person to do something about it."""
    founding_known: trio.Event = field(default_factory=trio.Event)
    """Set once it is known whether this node begins the run (`membership.first`) or joins it."""

    @property
    def start(self) -> Start:
        """Of this life of the node, by the wall clock as it is now: many a machine learns the time after we have started."""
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
        """Whether we reach a peer through others only; of ourselves, whether that is how members reach us."""
        relayed = self.network.relayed_peers()
        if peer == self.peer_id:
            return bool(relayed) and self.reach.way is Way.RELAYED
        return peer in relayed

    def progress(self) -> Progress:
        """How training goes; an empty one before it has begun."""
        for member in self.services.members:
            if isinstance(member.service, Trains):
                return member.service.progress()
        return Progress()

    @property
    def task_seconds(self) -> float:
        """How long the threads that compute have been at one task, 0 when at none."""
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
        """Training has begun: a mode is there, up or being started again."""
        return any(isinstance(member.service, Trains) for member in self.services.members)

    def refuses_work(self) -> str | None:
        """Why this node takes no new work just now, or None. Services answer "busy" or "draining" with it."""
        if not self.lifecycle.takes_work:
            return "this node is leaving"
        return self.memory.reason
