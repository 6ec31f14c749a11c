"""The I/O for `protocols.member.lifecycle`: supplies the clock and executes the core's decisions."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable

import trio

from murmura.node.machine.host.logs import DETAIL
from murmura.protocols.member.lifecycle import (
    Drain,
    DrainAsked,
    Drained,
    Effect,
    Entered,
    Event,
    FellBehind,
    Joined,
    Leave,
    LeaveAsked,
    Lifecycle,
    LifecycleSnapshot,
    LifecycleState,
    Paused,
    PeersCounted,
    Redial,
    Resumed,
    Started,
    Synced,
)

log = logging.getLogger(__name__)


class NodeLifecycle:
    """The node's state machine. Services report to it, and the daemon waits on its events.

    Args:
      drain_s: the default drain timeout, used for signals.
      on_change: called with each new state, for the supervisor's status line.
    """

    def __init__(
        self,
        *,
        isolated_after_s: float,
        first: bool,
        drain_s: float,
        on_change: Callable[[LifecycleSnapshot], None] | None = None,
    ) -> None:
        self._core = Lifecycle(trio.current_time(), isolated_after_s=isolated_after_s, first=first)
        self._on_change = on_change
        self._behind: dict[str, str] = {}
        self.drain_asked = trio.Event()
        self.drain_s = drain_s
        """The drain timeout in seconds. A `drain` command may override the configured value."""
        self.starts_again = False
        """The drain is for a pause: the process re-executes unless told to exit meanwhile."""
        self.waits_for_disk = False
        """After the drain, the process keeps what a full disk has refused until there is room."""
        self.delay = ""
        """Why a node that has drained does not start again yet."""
        self.others_left = False
        """The other members are expected to be away, so having no peer is not a fault."""
        self.leave_asked = trio.Event()
        self.redial = trio.Event()
        """Set to redial all known peers now. The joining service then replaces the event."""

    @property
    def snapshot(self) -> LifecycleSnapshot:
        """The current state. While syncing, the reason names what is being fetched."""
        snapshot = self._core.snapshot
        if snapshot.state is not LifecycleState.SYNCING or not self._behind:
            return snapshot
        service, reason = list(self._behind.items())[-1]
        return dataclasses.replace(snapshot, reason=f"{service}: {reason}")

    @property
    def since_seconds(self) -> float:
        """How long the current state has lasted."""
        return trio.current_time() - self._core.snapshot.since_s

    @property
    def alone_seconds(self) -> float | None:
        """Seconds without any peer; None while there is one."""
        since_s = self._core.alone_since_s
        return None if since_s is None else trio.current_time() - since_s

    @property
    def takes_work(self) -> bool:
        """False once a drain has been requested."""
        return self.snapshot.state not in (LifecycleState.DRAINING, LifecycleState.LEFT)

    def started(self) -> None:
        """Identity and sockets are up."""
        self._handle(Started(trio.current_time()))

    def joined(self, reason: str) -> None:
        """Report that a peer responded, or that this node starts a new swarm."""
        self._handle(Joined(trio.current_time(), reason))

    def needs_state(self, service: str, reason: str) -> None:
        """`service` has to fetch state before it can do its work."""
        self._behind[service] = reason
        self._handle(FellBehind(trio.current_time(), f"{service}: {reason}"))

    def has_state(self, service: str, reason: str) -> None:
        """Report that `service` has its state. The node is synced once all services do."""
        self._behind.pop(service, None)
        if not self._behind:
            self._handle(Synced(trio.current_time(), f"{service}: {reason}"))

    def peers_counted(self, count: int) -> None:
        """Report the live connection count. Called periodically, as isolation raises no event."""
        self._handle(PeersCounted(trio.current_time(), count, self.others_left))

    def paused(self, reason: str) -> None:
        """Report that the node is paused. Called repeatedly, even if nothing has changed."""
        self._handle(Paused(trio.current_time(), reason))

    def resumed(self, reason: str) -> None:
        """Report that the pause has ended. A no-op if the node was not paused."""
        self._handle(Resumed(trio.current_time(), reason))

    def drain(
        self, reason: str, deadline_s: float | None = None, *, waits_for_disk: bool = False
    ) -> None:
        """Shut down gracefully, even if draining to pause. Idempotent; only `leave` is faster."""
        self.starts_again = False
        self.waits_for_disk = waits_for_disk
        seconds = self.drain_s if deadline_s is None else deadline_s
        self._handle(DrainAsked(trio.current_time(), reason, seconds))

    def drain_to_pause(self, reason: str, deadline_s: float) -> None:
        """Release everything gracefully, then restart as a paused node."""
        self.drain_to_restart(f"to pause: {reason}", deadline_s)

    def drain_to_restart(self, reason: str, deadline_s: float) -> None:
        """Stop gracefully, then start the program again in this process."""
        self._handle(DrainAsked(trio.current_time(), reason, deadline_s))
        self.starts_again = self.waits_for_disk = True

    def drained(self) -> None:
        """Report that every service has drained."""
        self._handle(Drained(trio.current_time()))

    def leave(self, reason: str) -> None:
        """Exit immediately."""
        self.starts_again = self.waits_for_disk = False
        self._handle(LeaveAsked(trio.current_time(), reason))

    def _handle(self, event: Event) -> None:
        for effect in self._core.handle(event):
            self._carry_out(effect)

    def _carry_out(self, effect: Effect) -> None:
        match effect:
            case Entered(state, reason):
                # One log phrase per state, so that a flapping state does not suppress the others.
                extra = (
                    {**DETAIL, "display": "state: active"}
                    if state is LifecycleState.SERVING
                    else DETAIL
                )
                log.info(f"state: {state} (%s)", reason, extra=extra)  # noqa: G004
                if self._on_change:
                    self._on_change(self.snapshot)
            case Redial():
                self.redial.set()
            case Drain(deadline_s):
                self.drain_s = deadline_s
                self.drain_asked.set()
            case Leave():
                self.leave_asked.set()
