"""Real daemons that start in milliseconds: forked from one process in which torch and the node are loaded already.

What runs is the program a volunteer runs, in a process of its own, with its own p2pd and dht process. Only the import
of torch, two seconds of a core for every node, is done once for all of them. `test_daemon_process` starts `murmura`
itself and keeps the difference honest.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path
from typing import Final

from testkit.node.processes import Daemon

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

    def _spawn(self, arguments: Sequence[str], environ: Mapping[str, str]) -> Forked:
        self.witness.mkdir(exist_ok=True)
        files = str(self.out), str(self.log), str(self.witness)
        network = str(self._network or "")
        return Forked(_be_a_node, (list(arguments), dict(environ), *files, network, self._program))


class Forked:
    """A forked process, with what tests use of subprocess.Popen."""

    def __init__(self, work: Callable[..., None], arguments: tuple[object, ...]) -> None:
        self._process: ForkServerProcess = _server().Process(
            target=work, args=arguments, daemon=True
        )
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


def _be_a_node(
    arguments: list[str],
    environ: dict[str, str],
    out: str,
    log: str,
    witness: str,
    network: str,
    program: Callable[[], None] | None,
) -> None:
    """Become `murmura` with these arguments. Runs in the new process."""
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
    if program is not None:
        program()
        return
    from murmura.node.commands.cli import main
    from testkit.processes.points import install

    install(Path(witness))
    main()


def _enter(network: str) -> None:
    """Move this process, which has one thread, into a network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    descriptor = os.open(network, os.O_RDONLY)
    if libc.setns(descriptor, _CLONE_NEWNET) != 0:
        sys.exit(f"setns: {os.strerror(ctypes.get_errno())}")
    os.close(descriptor)
