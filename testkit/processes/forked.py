"""Real daemons and commands, forked from one process that has already loaded torch and the node.

Each has its own process, p2pd and DHT process. Only the imports are shared, which take 4 to 10 s
of a core. The journeys and `test_daemon_process` start `murmura` itself.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import Final

from murmura.node.commands.cli import main
from murmura.node.machine.control.local import MURMURA
from testkit.node.processes import Daemon, environment
from testkit.patience import PATIENCE_S
from testkit.processes.points import install

_CLONE_NEWNET: Final = 0x40000000


class ForkedDaemon(Daemon):
    """A daemon that can be told to die at a point of a step; see testkit.processes.points."""

    def __init__(
        self,
        state_dir: Path,
        *flags: str,
        network: Path | None = None,
        program: Callable[[], None] | None = None,
    ) -> None:
        """
        Args:
          network: the network namespace that it is to live in; None is this machine's own.
          program: runs in place of `murmura`, without the points.
        """
        self._network = network
        self._program = program
        super().__init__(state_dir, *flags)

    @property
    def witness(self) -> Path:
        """Folder beside the node's own for what it is told, and what it writes down, for the tests."""
        return self.paths.state_dir.with_name(f"{self.paths.state_dir.name}.witness")

    def command(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        state_dir = self.paths.state_dir
        return forked_murmura(*arguments, "--state-dir", str(state_dir), home=state_dir)

    def _spawn(self, arguments: Sequence[str], environ: Mapping[str, str]) -> Forked:
        self.witness.mkdir(exist_ok=True)
        program = self._program or partial(_main_with_points, self.witness)
        return Forked(
            partial(_become, program, arguments, environ, self.out, self.log, self._network)
        )


def forked_murmura(*arguments: str, home: Path) -> subprocess.CompletedProcess[str]:
    """Run one command to its end."""
    with tempfile.TemporaryDirectory() as folder:
        out, log = Path(folder, "out"), Path(folder, "log")
        process = Forked(partial(_become, main, arguments, environment(home), out, log))
        try:
            code = process.wait(PATIENCE_S)
        finally:
            process.kill()
        return subprocess.CompletedProcess(arguments, code, out.read_text(), log.read_text())


class Forked:
    """A forked process, with what tests use of subprocess.Popen."""

    def __init__(self, work: Callable[[], None]) -> None:
        self._process: ForkServerProcess = _server().Process(target=work, daemon=True)
        self._process.start()
        assert self._process.pid is not None
        self.pid = self._process.pid

    @property
    def returncode(self) -> int | None:
        return self._process.exitcode

    def poll(self) -> int | None:
        """Return the exit code, negative for a signal; None while it runs."""
        return self._process.exitcode

    def wait(self, timeout: float | None = None) -> int:
        """Wait for its end and return the exit code. Raises subprocess.TimeoutExpired."""
        self._process.join(timeout)
        code = self._process.exitcode
        if code is None:
            raise subprocess.TimeoutExpired(f"forked {self.pid}", timeout or 0.0)
        return code

    def send_signal(self, sig: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, sig)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def _server() -> ForkServerContext:
    """Return what forks. It loads at the first use and ends with this process."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["testkit.processes.fork_server"])
    return context


def _become(
    program: Callable[[], None],
    arguments: Sequence[str],
    environ: Mapping[str, str],
    out: Path,
    log: Path,
    network: Path | None = None,
) -> None:
    """Run a program as `murmura` with these arguments. Called in the new process."""
    if network:
        _enter(network)
    os.environ.clear()
    os.environ.update(environ)
    for path, flags, descriptor in (
        (os.devnull, os.O_RDONLY, 0),
        (out, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 1),
        (log, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 2),
    ):
        opened = os.open(path, flags, 0o644)
        os.dup2(opened, descriptor)
        os.close(opened)
    sys.argv = ["murmura", *arguments]
    sys.orig_argv = [*MURMURA, *arguments]  # a restart executes it
    program()


def _main_with_points(witness: Path) -> None:
    install(witness)
    main()


def _enter(network: Path) -> None:
    """Move this process, which has one thread, into a network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = os.open(network, os.O_RDONLY)
    if libc.setns(descriptor, _CLONE_NEWNET) != 0:
        sys.exit(f"setns: {os.strerror(ctypes.get_errno())}")
    os.close(descriptor)
