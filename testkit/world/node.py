"""One simulated machine: its directory, its daemon and the commands of its operator."""

from __future__ import annotations

import io
import json
import logging
import random
import shlex
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import trio

from murmura.node.commands.cli import entry
from murmura.node.commands.cli.commands.run import Launcher
from murmura.node.daemon.assembly.daemon import restart_arguments, run_once
from murmura.node.daemon.devices.division import Sibling
from murmura.node.daemon.monitoring.status import build_status
from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.identity import Identity
from murmura.node.stored.run.last_run import RESTARTED
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.mode import Progress
from testkit.world import threads
from testkit.world.internet import Internet
from testkit.world.processes import Process
from testkit.world.system import CLOCKS_AHEAD_S

log = logging.getLogger(__name__)

_START_S: Final = 1.0
"""From the execution of the program to its first action."""
_COMMAND_S: Final = 600.0
"""The operator interrupts a command after this long."""


class InjectedError(Exception):
    """Crashes a service."""


class Node:
    """Its state directory is its name, in the working directory."""

    def __init__(self, name: str, internet: Internet) -> None:
        self.name = name
        self.state_dir = Path(name).absolute()
        self.files = Path(f"{name}-files").absolute()
        """For its operator's data, models and exports."""
        self.files.mkdir(exist_ok=True)
        self.layer_s = 0.25
        """The virtual time in which it trains one layer on one sequence."""
        self.line = ""
        """The arguments of its last `murmura run`."""
        self.daemon: Process | None = None
        """The present process, or the last one. A restart replaces it."""
        self.verb = "run"
        """The command that `start` types: `run`, `train`, or `join` for a `line` with --join."""
        self.is_running = False
        self.participation: Participation | None = None
        """The assembled node, while it runs."""
        self.log: list[str] = []
        self.further: dict[PeerID, Node] = {}
        """The nodes that its daemon has started for further devices."""
        self._label = name
        self._environ: dict[bytes, bytes] | None = None
        self._internet = internet

    def __repr__(self) -> str:
        return self._label

    # --- what its operator sees ---

    @property
    def exit_code(self) -> int | None:
        return None if self.is_running or self.daemon is None else self.daemon.code

    @property
    def is_asleep(self) -> bool:
        return self.daemon is not None and self.daemon.is_suspended and self.daemon.code is None

    @property
    def has_ended_job(self) -> bool:
        return self.exit_code == 0 and "--exit-when-done" in self.line

    @property
    def is_paused(self) -> bool:
        return bool(self.participation and self.participation.machine.pausing.status()["paused"])

    @property
    def is_resting(self) -> bool:
        """Whether it has restarted without its model, to wait for the owner."""
        machine = self.participation.machine if self.participation else None
        return bool(machine and machine.pausing.is_resting and machine.lifecycle.takes_work)

    @property
    def run(self) -> RunSpec | None:
        """While it is running and knows its run."""
        return self.participation.membership.spec if self.participation else None

    @property
    def mode(self) -> Any:
        """Its `Mode`, or None."""
        return getattr(self.participation and self.participation.training, "_mode", None)

    @property
    def progress(self) -> Progress:
        return self.participation.progress() if self.participation else Progress()

    @property
    def step(self) -> int:
        return self.progress.step or 0

    @property
    def with_further(self) -> list[Node]:
        return [self, *self.further.values()]

    @cached_property
    def peer_id(self) -> PeerID:
        self.state_dir.mkdir(mode=0o700, exist_ok=True)
        return Identity.load_or_create(self.state_dir / "identity.key").peer_id

    def status(self) -> dict[str, Any]:
        """Return what `murmura status --json` prints; empty if it does not run."""
        return build_status(self.participation, now_unix_s=unix_s()) if self.participation else {}

    # --- what its operator does ---

    def start(self, line: str | None = None) -> None:
        """Start the daemon with these arguments, or with the last ones."""
        assert not self.is_running, f"{self} is running"
        self.line = self.line if line is None else line
        self.is_running = True
        self._execute(self._words(f"{self._command()} --nice 0"), {})

    async def murmura(self, line: str, seconds: float = _COMMAND_S, *, stdin: str = "") -> Process:
        """Run a command, and return its process once it has ended or its time is up."""
        command = Process(self.name, partial(entry.run, self._words(line)))
        command.stdin = io.StringIO(stdin)
        with trio.move_on_after(seconds):
            await command.ended.wait()
        await command.kill()
        log.info("%s$ %s -> %s %s", self, line, command.code, command.stderr.strip())
        return command

    async def output(self, line: str) -> str:
        """Return what a command prints. It must succeed."""
        command = await self.murmura(line)
        assert command.code == 0, command
        return command.stdout

    async def invite(self) -> str:
        with trio.fail_after(_COMMAND_S):
            while self.is_running and self.participation is None:  # noqa: ASYNC110 - polls
                await trio.sleep(_START_S)
        assert self.is_running, self.daemon
        return str(json.loads(await self.output("invite --json"))["invite"])

    async def stop(self) -> None:
        """Send SIGTERM, and wait for the exit."""
        log.info("%s gets SIGTERM", self)
        with trio.fail_after(_COMMAND_S):
            while self.is_running:
                self.wake()
                if self.participation:
                    self.participation.machine.lifecycle.drain("SIGTERM")
                await trio.sleep(_START_S / 2)

    # --- what happens to it ---

    async def kill(self) -> None:
        """Send SIGKILL."""
        log.info("%s gets SIGKILL", self)
        while self.daemon and self.is_running:
            await self.daemon.kill()
        for node in self.further.values():
            await node.kill()

    async def sleep(self) -> None:
        """Suspend the machine until `wake`. As after SIGSTOP, its timers expire meanwhile."""
        log.info("%s sleeps", self)
        if self.daemon:
            await self.daemon.suspend()
            self._internet.update_links()
        for node in self.further.values():
            await node.sleep()

    def wake(self) -> None:
        if self.daemon and self.is_asleep:
            log.info("%s wakes", self)
            self.daemon.resume()
            self._internet.update_links()
        for node in self.further.values():
            node.wake()

    def set_clock(self, ahead_s: float) -> None:
        """Set the machine's wall clock, relative to the true time. This outlasts restarts."""
        if ahead_s != CLOCKS_AHEAD_S.get(self.name, 0.0):
            log.info("the clock of %s is off by %+.0f s", self, ahead_s)
        CLOCKS_AHEAD_S[self.name] = ahead_s

    def services(self) -> list[str]:
        members = self.participation.machine.services.members if self.participation else ()
        return sorted(member.service.name for member in members if member.up)

    def crash(self, service: str) -> None:
        """Raise an error in one of `services`."""

        async def fail() -> None:
            raise InjectedError(service)

        log.info("the service %s of %s crashes", service, self)
        assert self.participation is not None
        for member in self.participation.machine.services.members:
            if member.service.name == service and member.up and member.tasks:
                member.tasks.start_soon(fail)

    # --- its daemon ---

    def _command(self) -> str:
        if self.verb == "run":
            return f"run {self.line} --name {self.name}"
        line, exits, rest = self.line.replace("--join ", "").partition("--exit-when-done")
        name = "--node-name" if self.verb == "train" else "--name"
        return f"{self.verb} {line}{rest} {name} {self.name} --no-page {'' if exits else '--stay'}"

    def _words(self, line: str) -> list[str]:
        words = shlex.split(line)
        log.info("%s$ %s", self, " ".join(word[:40] for word in words))
        return words if words[0] == "new" else [*words, "--state-dir", str(self.state_dir)]

    def _execute(self, words: Sequence[str], environ: dict[str, str]) -> None:
        next_environ: dict[str, str] = {}

        def launch(effective: EffectiveSettings, **options: Any) -> None:
            if run := run_once(effective, self._run_loop, **options):
                next_environ[RESTARTED] = str(run)

        def main() -> int:
            time.sleep(_START_S)
            return entry.run(words, Launcher(environ, launch, self._run_loop))

        def exited() -> None:
            self.participation = None
            for node in self.further.values():
                _Child(node).kill()
            if next_environ:
                self._execute(restart_arguments(words), next_environ)
            else:
                self.is_running = False
                log.info("%s exits with %s %s", self, daemon.code, daemon.stderr.strip())

        daemon = self.daemon = Process(self.name, main, self.layer_s)
        daemon.label = self._label
        daemon.environ = self._environ
        daemon.resources.callback(exited)

    async def _spawn(
        self, sibling: Sibling, flags: Sequence[str], environ: dict[str, str]
    ) -> _Child:
        node = self.further[sibling.peer] = Node(self.name, self._internet)
        node.state_dir = sibling.paths.state_dir
        node.peer_id = sibling.peer
        node.layer_s = self.layer_s
        node.is_running = True
        node._label = sibling.settings["name"]
        node._environ = {name.encode(): value.encode() for name, value in environ.items()}
        node._execute(["run", *flags], {})
        return _Child(node)

    def _run_loop(self, serve: Callable[..., Awaitable[bool]]) -> bool:
        seams = {
            "connect": lambda config, paths, identity, rng: self._internet.connect(identity),
            "signals": _no_signals,
            "spawn": self._spawn,
            "assembled": partial(setattr, self, "participation"),
            "rng": random.Random(f"{self} {unix_s()}"),
        }
        return bool(threads.wait(partial(serve, **seams)))


class _Child:
    """A further device's node, as the daemon that has started it sees it."""

    def __init__(self, node: Node) -> None:
        self._node = node

    @property
    def returncode(self) -> int | None:
        return self._node.exit_code

    def terminate(self) -> None:
        if participation := self._node.participation:
            participation.machine.lifecycle.drain("SIGTERM")
        else:
            self.kill()

    def kill(self) -> None:
        if self._node.is_running:
            trio.lowlevel.spawn_system_task(self._node.kill)

    async def wait(self) -> None:
        while self._node.daemon and self._node.is_running:
            await self._node.daemon.ended.wait()


async def _no_signals(*_: object, task_status: trio.TaskStatus[None]) -> None:
    task_status.started()
