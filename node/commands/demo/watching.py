"""Monitors the demo's nodes from outside, through their control sockets and processes.

`Watch.until` polls and displays, and fails with the relevant node's log if a node exits unexpectedly
or progress stalls. Nothing here sleeps for a fixed time if the event can be observed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, Generic

from murmura.node.commands.demo.cluster import ClusterT, Snapshot
from murmura.node.commands.demo.screen import Screen
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import ASK_S, MURMURA, LocalNode, stop_all

EVERY_S: Final = 0.25
"""The poll interval. A status costs a node about a millisecond."""
LOOK_S: Final = 1.0
"""A node importing torch beside six others may be slow. It is polled again, so the display stays live."""
STILL_S: Final = 30.0
"""Time without progress that counts as a hang. A step takes about a second."""
INVITE_S: Final = 60.0
_KILL_S: Final = 10.0
"""The kernel kills a process at once, but may take a moment to reach its children."""


@dataclass(slots=True)
class _Watched:
    node: LocalNode
    role: str
    fate: str = "up"
    last: Snapshot | None = None


class Watch(Generic[ClusterT]):
    """Starts, polls and stops nodes. As a context manager it leaves none running.

    Args:
      folder: holds each node's state directory.
      cluster_type: what the scenario reads from its nodes.
      flags: passed to every node's `murmura run`.
    """

    def __init__(
        self, folder: Path, screen: Screen, cluster_type: type[ClusterT], flags: Iterable[str] = ()
    ) -> None:
        self.screen = screen
        self.on_poll: Callable[[ClusterT], object] = lambda cluster: None
        self._cluster_type = cluster_type
        self._folder = folder
        self._flags = tuple(flags)
        self._watched: dict[str, _Watched] = {}

    def start(
        self, name: str, *flags: str, role: str = "", command: Iterable[str] = ()
    ) -> LocalNode:
        """Start or restart a node with `murmura run`, or a command with the same arguments."""
        if (before := self._watched.get(name)) is not None:
            before.node.close()
        node = LocalNode(
            self._folder / name, *self._flags, *flags, command=tuple(command) or MURMURA
        )
        self._watched[name] = _Watched(node, role)
        return node

    def invite(self, name: str) -> str:
        """Wait until a node is ready, and return its invite. Raises NodeError."""
        self._watched[name].node.wait_ready()
        return str(self.ask(name, "invite", timeout_s=INVITE_S)["invite"])

    def ask(self, name: str, method: str, *, timeout_s: float = ASK_S, **params: Any) -> Any:
        """Ask one node over its control socket. Raises NodeError."""
        return self._watched[name].node.ask(method, timeout_s=timeout_s, **params)

    def kill(self, name: str) -> None:
        """SIGKILL a node; its children die with it."""
        watched = self._watched[name]
        watched.node.kill()
        watched.fate = "killed"

    def kill_all(self) -> None:
        """Simulate a power loss: SIGKILL all running nodes before waiting for any."""
        up = [watched for watched in self._watched.values() if watched.fate == "up"]
        for watched in up:
            watched.node.family()
        for watched in up:
            watched.node.process.kill()
        for watched in up:
            watched.node.process.wait(_KILL_S)
            watched.fate = "killed"

    def drain(self) -> dict[str, int]:
        """SIGTERM all that are up, at once, and return their exit codes."""
        up = {name: w for name, w in self._watched.items() if w.fate == "up"}
        codes = stop_all([watched.node for watched in up.values()])
        for watched in up.values():
            watched.fate = "drained"
        return {name: codes[watched.node] for name, watched in up.items()}

    def leave(self) -> list[str]:
        """Drain all running nodes, and return a message for each failure."""
        codes = self.drain()
        self.look()  # so that the last frame is current
        failures = [
            f"node {name} ended with exit code {code} when asked to leave; its log ends:\n  {self.tail(name)}"
            for name, code in codes.items()
            if code
        ]
        failures += [
            f"node {name} left processes behind: {sorted(pids)}"
            for name, pids in self.left_behind().items()
        ]
        self.screen.say(f"drained: {len(codes)} nodes, {len(failures)} of them not cleanly")
        return failures

    def left_behind(self) -> dict[str, set[int]]:
        """Return the processes that outlived their node, by node; none, if all is well."""
        found = {name: watched.node.left_behind() for name, watched in self._watched.items()}
        return {name: pids for name, pids in found.items() if pids}

    def tail(self, name: str) -> str:
        return self._watched[name].node.tail()

    # --- polling ---

    def look(self) -> ClusterT:
        """Poll and display all running nodes. Raises NodeError if one has exited unexpectedly."""
        cluster = self._cluster_type([self._look_at(name) for name in self._watched])
        self.on_poll(cluster)
        self.screen.show(cluster)
        return cluster

    def _look_at(self, name: str) -> Snapshot:
        watched = self._watched[name]
        kind = self._cluster_type.SNAPSHOT
        blank = kind(name=name, role=watched.role, fate=watched.fate)
        if watched.fate == "up":
            code = watched.node.process.poll()
            if code is not None:
                raise NodeError(
                    f"node {name} exited unexpectedly with exit code {code}; its log ends:",
                    watched.node.tail(),
                )
            try:
                status = watched.node.ask("status", timeout_s=LOOK_S)
                watched.last = kind.of(status, name=name, role=watched.role)
            except NodeError:
                watched.last = watched.last or blank  # starting, or too busy to answer just now
            watched.node.family()
        elif watched.last is not None:
            return replace(watched.last, fate=watched.fate, state=watched.fate)
        return watched.last or blank

    def until(
        self,
        condition: Callable[[ClusterT], Any],
        *,
        what: str,
        every_s: float = EVERY_S,
        still_s: float = STILL_S,
    ) -> ClusterT:
        """Poll until `condition(cluster)` holds, and return that cluster.

        Args:
          what: describes the condition, for the error on a stall.
        Raises:
          NodeError: a node exited unexpectedly or cannot train, or nothing happened for `still_s`.
        """
        progress: object = None
        moved_s = time.monotonic()
        while True:
            cluster = self.look()
            if condition(cluster):
                return cluster
            self._raise_data_problem(cluster)
            if cluster.progress() != progress:
                progress = cluster.progress()
                moved_s = time.monotonic()
            elif time.monotonic() - moved_s > still_s:
                raise self._nothing_happens(cluster, what, still_s)
            time.sleep(every_s)

    def _raise_data_problem(self, cluster: ClusterT) -> None:
        for snapshot in cluster.up:
            if snapshot.problem:
                raise NodeError(f"node {snapshot.name} cannot train: {snapshot.problem}")

    def _nothing_happens(self, cluster: ClusterT, what: str, still_s: float) -> NodeError:
        """Blame a stall on a node that is not serving, or else on the leader."""
        late = [snapshot for snapshot in cluster.up if snapshot.state != "serving"]
        concerned = late[0] if late else cluster.latest or cluster.up[0]
        waiting = f", which waits for {concerned.waiting_for}" if concerned.waiting_for else ""
        return NodeError(
            f"nothing has happened for {still_s:.0f} s at step {cluster.step} while waiting for {what}; "
            f"the log of node {concerned.name} ({concerned.state}){waiting} ends:",
            self.tail(concerned.name),
        )

    # --- shutdown ---

    def close(self) -> None:
        """Kill all remaining nodes before waiting for any."""
        for watched in self._watched.values():
            watched.node.process.kill()
        for watched in self._watched.values():
            watched.node.close()

    def __enter__(self) -> Watch[ClusterT]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
