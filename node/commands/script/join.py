"""Run a node inside a script with `murmura.join`.

A context manager owns p2pd, the DHT and one trio thread. The thread runs the same code as the
daemon (`murmura.node.daemon.assembly.daemon.serve`), but the script supplies the training mode. This
module does not import torch.

Example:
    with murmura.join("murmura1...") as swarm:
        ...
"""

from __future__ import annotations

import hashlib
import queue
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final, TypeVar

import trio

from murmura.node.daemon.assembly.daemon import serve, what_a_person_can_fix
from murmura.node.daemon.assembly.startup import Startup, prepared
from murmura.node.daemon.monitoring.status import build_status
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.context import context_of
from murmura.node.daemon.training.service import TrainingService
from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.command_line import erase_secrets
from murmura.node.machine.host.config import load
from murmura.node.machine.host.paths import SOCKET_NAME_BYTES_MAX, temporary_root
from murmura.node.services import Service
from murmura.node.stored.run.membership import read_invite
from murmura.protocols.run import RunSpec
from murmura.swarm.mode import Mode, RunContext

START_S: Final = 60.0
"""Startup timeout for p2pd and the DHT. Peer discovery comes afterwards."""
RUN_S: Final = 120.0
"""To fetch the run from a peer."""
LEAVE_S: Final = 20.0
_LEAVE_LOOK_S: Final = 0.05

MakeMode = Callable[[RunContext], Mode]
Part = TypeVar("Part")


class Swarm:
    """A script's connection to a run, returned by `join`. Use it as a context manager."""

    def __init__(self, startup_of: Callable[[Path, Path], Any], folder: Path | None) -> None:
        self._startup_of = startup_of
        longest = len("/murmura-12345678/run") + SOCKET_NAME_BYTES_MAX
        self._scratch = Path(tempfile.mkdtemp(prefix="murmura-", dir=temporary_root(longest)))
        """Has a short path, as sockets need."""
        self._folder = folder or self._scratch
        self._thread = threading.Thread(target=self._main, name="murmura", daemon=True)
        self._opened: queue.SimpleQueue[Participation | BaseException] = queue.SimpleQueue()
        self._wanted: queue.SimpleQueue[MakeMode | None] = queue.SimpleQueue()
        self._node: Participation | None = None
        self._token: trio.lowlevel.TrioToken | None = None
        self._failure: BaseException | None = None
        self._on_end: list[Callable[[str], None]] = []
        self._part: Any = None
        self._takes_part = False
        self._while_leaving: Callable[[], None] = lambda: self._thread.join(_LEAVE_LOOK_S)

    def __enter__(self) -> Swarm:
        """Start the node. Raises `NodeError` on failure."""
        self._thread.start()
        opened = self._opened.get(timeout=START_S)
        if isinstance(opened, BaseException):
            self._close()
            raise opened
        self._node = opened
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Notify peers and stop child processes. Exceptions from the block propagate."""
        self._wanted.put(None)
        if self._node is not None and self._thread.is_alive():
            reason = "the script is done" if error is None else f"the script ended: {kind}"
            with suppress(trio.RunFinishedError):  # it has just ended by itself
                self.in_trio(self._node.machine.lifecycle.drain, reason, LEAVE_S / 2)
        self._close()
        if error is None and self._failure is not None:
            raise self._failure

    def open(self) -> Swarm:
        """Start the node, as entering a `with` block does, unless it is already running.

        Raises:
          NodeError: If the node cannot start or the swarm has been closed.
        """
        if self.entered and not self._thread.is_alive():
            raise NodeError("this swarm has been closed", "murmura.join(...) opens another one")
        return self if self.entered else self.__enter__()

    def leave(self) -> None:
        """Leave the run and stop the node, as exiting a `with` block does."""
        self.__exit__(None, None, None)

    close = leave

    @property
    def folder(self) -> Path:
        """The state directory, which is temporary unless one was given."""
        return self._folder

    @property
    def entered(self) -> bool:
        """Whether the swarm has been opened. Remains true after leaving."""
        return self._node is not None

    # --- what a script asks ---

    @property
    def run(self) -> RunSpec:
        """The run specification. When joining, blocks until a peer has sent it.

        Raises:
          NodeError: If the swarm is not open or no peer responds in time.
        """
        self._in_trio_async(self._run_known)
        return self._here.run

    @property
    def invite(self) -> str:
        """The invite that other scripts and daemons use to join the run."""
        node = self._here
        text: str = self.in_trio(
            lambda: node.membership.invite(node.machine.host.addresses()).to_text()
        )
        return text

    @property
    def seed(self) -> int:
        """A seed for this peer's data order, below 2**31.

        It is 0 for the peer that started the run, and derived from the peer ID for all others.
        """
        node = self._here
        if node.membership.first and not node.machine.config.join:
            return 0
        return 1 + int.from_bytes(hashlib.sha256(node.machine.host.peer_id).digest()) % (2**31 - 1)

    def status(self) -> dict[str, Any]:
        """Return the node's status in the format of `murmura status --json`."""
        node = self._here
        return dict(self.in_trio(lambda: build_status(node, now_unix_s=unix_s())))

    # --- what trains in a script ---

    def part(self, kind: type[Part], make: Callable[[], Part]) -> Part:
        """Return the script's training component, creating it with `make` on the first call.

        Raises:
          NodeError: If the existing component is not an instance of `kind`.
        """
        if self._part is None:
            self._part = make()
        if not isinstance(self._part, kind):
            raise NodeError("this script already has a different role in the run")
        return self._part

    def take_part(
        self,
        make: MakeMode,
        *,
        on_end: Callable[[str], None],
        while_leaving: Callable[[], None] | None = None,
    ) -> None:
        """Register the training mode that this node runs.

        Args:
          make: Creates the mode. Called in another thread once the run is known.
          on_end: Called with the reason when the node stops.
          while_leaving: Called repeatedly by the leaving thread until the node has left. Must
            return promptly.

        Raises:
          NodeError: If a mode is already registered.
        """
        if self._takes_part:
            raise NodeError(
                "this swarm already has an optimizer, and supports only one",
                "open another swarm for the second one, or give one optimizer both models' parameters",
            )
        self._takes_part = True
        if while_leaving is not None:
            self._while_leaving = while_leaving
        self._on_end.append(on_end)
        self._wanted.put(make)

    # --- the thread ---

    def _main(self) -> None:
        try:
            with self._startup_of(self._folder, self._scratch / "run") as startup:
                trio.run(self._serve, startup)
        except BaseExceptionGroup as group:
            self._ended(what_a_person_can_fix(group))
        except BaseException as error:  # noqa: BLE001 - handed to the script's thread
            self._ended(error)
        else:
            self._ended(None)

    async def _serve(self, startup: Startup) -> None:
        self._token = trio.lowlevel.current_trio_token()
        await serve(startup, build_services=self._build, opened=self._opened.put)

    def _build(self, node: Participation) -> Iterable[Service]:
        make = self._wanted.get()  # until the script brings something to train, or ends
        return () if make is None else (TrainingService(node, make(context_of(node))),)

    def _ended(self, error: BaseException | None) -> None:
        self._failure = error
        self._opened.put(error or NodeError("the node ended before it was ready"))
        for told in self._on_end:
            told(str(error) if error is not None else "the node has left")

    def _close(self) -> None:
        self._wanted.put(None)
        until_s = time.monotonic() + LEAVE_S
        while self._thread.is_alive() and time.monotonic() < until_s:
            self._while_leaving()
        shutil.rmtree(self._scratch, ignore_errors=True)

    # --- between the threads ---

    @property
    def _here(self) -> Participation:
        if self._node is None:
            raise NodeError("not in the swarm", "use it inside `with murmura.join(...) as swarm:`")
        return self._node

    def in_trio(self, fn: Callable[..., Any], *args: Any) -> Any:
        """Call `fn(*args)` in the node's trio thread and return the result.

        Raises:
          trio.RunFinishedError: If the node has stopped.
        """
        return trio.from_thread.run_sync(fn, *args, trio_token=self._token)

    def _in_trio_async(self, fn: Callable[..., Any], *args: Any) -> Any:
        return trio.from_thread.run(fn, *args, trio_token=self._token)

    async def _run_known(self) -> None:
        with trio.move_on_after(RUN_S):
            await self._here.joining.run_known.wait()


def join(
    invite: str = "",
    *,
    run_file: str | Path | None = None,
    run: RunSpec | None = None,
    state_dir: str | Path | None = None,
    listen: Sequence[str] = ("/ip4/0.0.0.0/tcp/0",),
    private: bool | None = None,
) -> Swarm:
    """Join or start a run from a script, without a daemon.

    One of `invite`, `run_file` and `run` is required. An invite among the script's arguments is
    erased from the process list; `sys.argv` keeps it.

    Args:
      invite: Invite of an existing run.
      run_file: Path to the run file of a run to start.
      run: Specification of a run to start, for example from `murmura.script_run`.
      state_dir: Directory that stores the peer's identity, so that a restarted script rejoins as
        the same peer. If `None`, the identity is temporary.
      listen: Multiaddresses to listen on, as for `murmura run`. Use `/ip4/127.0.0.1/tcp/0` to
        accept local connections only.
      private: By default, a new run admits only peers that have its invite, and one that is stored
        in `state_dir` keeps its audience. `False` lets anyone who finds a new run join it. `True`
        refuses the invite of a public run.

    Returns:
      A `Swarm` to use as a context manager.

    Raises:
      NodeError: On entering the swarm, if the invite or the run file is invalid.
    """
    erase_secrets()

    def startup(folder: Path, runtime: Path) -> Any:
        flags: dict[str, Any] = {
            "state_dir": str(folder),
            "runtime_dir": str(runtime),
            "listen": list(listen),
            "join": invite,
            "nice": 0,
        }
        if private is not None:
            flags["private"] = private
        if run_file is not None:
            flags["run"] = str(Path(run_file).expanduser().absolute())
        # An empty environment: a script is what its arguments say, whatever the daemon's settings are.
        effective = load(flags, environ={})
        if private and (given := read_invite(effective.config)) and not given.is_secret:
            raise ConfigError(
                "this invite is to a public run, and private=True does not change that",
                "omit `private` to join it anyway",
            )
        return prepared(effective, run=run)

    return Swarm(startup, Path(state_dir).expanduser() if state_dir is not None else None)
