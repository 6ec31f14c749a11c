"""The side of a node that does not depend on its run."""

from __future__ import annotations

import random
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

import trio

from murmura.node.errors import NodeError
from murmura.node.machine.banning import Banning
from murmura.node.machine.direct_directory import DirectDirectory
from murmura.node.machine.host.clock import ClockSkew, WallClock
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.lag import LagMeter
from murmura.node.machine.host.limits import MemoryLimit, Usage
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.lifecycle.duplicate import DuplicateWatch
from murmura.node.machine.lifecycle.overtime import Overtime
from murmura.node.machine.lifecycle.pausing import PausingService
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.node.machine.network import Network
from murmura.node.machine.p2pd.relay import Relay
from murmura.node.services import ServiceGroup
from murmura.protocols.frames import Limits
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.member.duplicate import Start
from murmura.protocols.network.reach import Reach, Way
from murmura.protocols.status.node import HttpStatus
from murmura.protocols.wire.ports import Directory, Host, Signer
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import Caller, Guard, Rates
from murmura.swarm.runtime.calls.pauses import CallPauses
from murmura.swarm.runtime.hosting.progress import TaskProgress

_LONG_TASK_S: Final = 2.0


class ReportsStatus(Protocol):
    """The HTTP server, as far as the node's status needs it."""

    def status(self) -> HttpStatus: ...


@dataclass(slots=True, kw_only=True)
class Machine:
    """One daemon's identity, network, limits and lifecycle."""

    config: NodeConfig
    paths: Paths
    signer: Signer
    rng: random.Random

    network: Network
    relay: Relay
    """Relays connections between peers that cannot dial each other."""
    guard: Guard
    """Shared by all services, so that its limits apply to their total."""
    rates: Rates
    """The operator's bandwidth limits, shared by every Caller and Service."""
    call_pauses: CallPauses = field(default_factory=CallPauses)
    """Pauses calls to a peer while its connection is replaced. Shared by every Caller."""
    relay_callers: dict[PeerID, Caller] = field(default_factory=dict)
    """A standalone relay is called with its pass, never with the run's ID and key."""
    banning: Banning
    reach: Reach = field(default_factory=Reach)
    """Whether others can dial this node."""
    http: ReportsStatus | None = None
    """Serves metrics, health checks and the status page, if enabled."""

    lifecycle: NodeLifecycle
    services: ServiceGroup
    pausing: PausingService
    overtime: Overtime = field(default_factory=Overtime)
    duplicate: DuplicateWatch = field(default_factory=DuplicateWatch)
    released: trio.Event = field(default_factory=trio.Event)
    """Set when every service has drained."""
    fatal: NodeError | None = None
    """The error that stops this node, if it needs operator action."""

    memory: MemoryLimit
    descriptors_max: int
    lag: LagMeter = field(default_factory=LagMeter)
    usage: Usage | None = None
    """The last measurement; the heartbeat takes it."""

    clock: WallClock
    skew: ClockSkew = field(default_factory=ClockSkew)
    direct_directory: DirectDirectory
    """The layer of `directory` that finds members whose clocks differ from ours."""
    started_unix_s: float
    """Wall clock time, as read at startup."""
    started_s: float
    """trio's clock, for durations."""
    incarnation: int = field(default_factory=lambda: secrets.randbits(62))
    """Distinguishes this process from others with the same identity."""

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

    async def direct_peers(self) -> Mapping[PeerID, str]:
        return await self.network.direct_peers()

    async def wait_for_addresses(self, timeout_s: float = 15.0) -> Sequence[str]:
        """Return this node's addresses. It has none while its transport restarts."""
        with trio.move_on_after(timeout_s):
            while not self.host.addresses():  # noqa: ASYNC110 - polls
                await trio.sleep(0.1)
        return self.host.addresses()

    def new_caller(self, scope: RunID, key: bytes | None, limits: Limits | None = None) -> Caller:
        """Return a caller for the services of a run or a phase, within this machine's limits."""
        return Caller(
            self.host,
            hello=Hello(run=scope),
            limits=limits,
            run_key=key,
            guard=self.guard,
            rates=self.rates,
            call_pauses=self.call_pauses,
        )

    def is_relayed(self, peer: PeerID) -> bool:
        """Return whether a peer is reached only by relay, or, for our own ID, whether we are."""
        relayed = self.network.relayed_peers()
        if peer == self.peer_id:
            return bool(relayed) and self.reach.way is Way.RELAYED
        return peer in relayed

    def refuses_work(self) -> str | None:
        """Why this node rejects new work, or None. Services send it with "busy" or "draining"."""
        if not self.lifecycle.takes_work:
            return "this node is leaving"
        return self.memory.reason

    def stalled_seconds(self) -> float:
        """Return the longest time that a running compute task has gone without progress."""
        return max((each.stalled_seconds() for each in self.services.activities()), default=0.0)

    def long_task(self) -> TaskProgress | None:
        """Return the position of a step or evaluation that takes long enough to be worth showing."""
        tasks = (each.progress for each in self.services.activities())
        return next((task for task in tasks if task and task.seconds >= _LONG_TASK_S), None)
