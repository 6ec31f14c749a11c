"""The blocking control client. It has no event loop, so that a command finishes in about 0.1 s."""

from __future__ import annotations

import os
import select
import socket
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import TracebackType
from typing import Any, Final

from murmura.node.errors import ControlError, NodeError, NotRunningError, PermissionRefusedError
from murmura.node.machine.control.messages import (
    FORBIDDEN,
    LENGTH,
    RESPONSE_BYTES_MAX,
    ControlFailure,
    Request,
    Scalar,
    body_length_untrusted,
    pack_request,
    response_untrusted,
)
from murmura.node.machine.host.node_user import as_root, followed, owner_of, refusal
from murmura.node.machine.host.paths import Paths, sockets_of
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.status.node import NodeStatus
from murmura.swarm.runtime.system.calls import is_root, peer_uid

TIMEOUT_S: Final = 30.0
"""The daemon answers in milliseconds, except while it loads torch: Python holds the GIL until a
shared library is read from disk, which takes many seconds on a slow or busy machine."""
_POLL_S: Final = 0.1


def open_control(paths: Paths) -> ControlClient:
    """Find and connect to this state directory's daemon. Raises like ControlClient."""
    if paths.named_run is not None:
        status = running_status(paths)
        if status is None or status["run"]["run_id"] != str(paths.named_run):
            run = paths.named_run.short
            raise NotRunningError(
                f"no node is running the run {run}", f"`murmura run --run {run}` resumes it"
            )
    return _find_daemon(paths)


def running_status(paths: Paths) -> NodeStatus | None:
    """Return the status of this state directory's daemon, if one runs. Raises NodeError."""
    with suppress(NotRunningError), _find_daemon(paths) as client:
        return client.status()
    return None


def _find_daemon(paths: Paths) -> ControlClient:
    """Wait for a daemon that is restarting itself."""
    with suppress(NotRunningError):
        return _connect_to_any(paths)
    from murmura.node.machine.host.restart_mark import is_restarting  # keeps other commands quick

    while is_restarting(paths, within_s=TIMEOUT_S):
        time.sleep(_POLL_S)
    return _connect_to_any(paths)  # even without a mark, because a restart may have just ended


def _connect_to_any(paths: Paths) -> ControlClient:
    failure: NotRunningError | None = None
    users = _users_of(paths) if is_root() else None
    for path in dict.fromkeys(sockets_of(paths, os.environ)):
        try:
            return ControlClient(path, users=users)
        except NotRunningError as error:
            failure = failure or error
    assert failure is not None
    raise failure


def _users_of(paths: Paths) -> set[int] | None:
    """Return the users whose daemon root may talk to, so a node's user cannot redirect root.

    The two directories have different owners if systemd maps the IDs of the state directory.
    """
    state = followed(paths.state_dir)
    users = {owner_of(state)}
    if not any(paths.runtime_dir.is_relative_to(place) for place in (state, paths.state_dir)):
        users.add(owner_of(followed(paths.runtime_dir)))
    return {user for user in users if user} or None


class ControlClient:
    """One connection to the control socket. Use as a context manager.

    Args:
      users: the daemon must run as one of them. None accepts any.

    Raises:
      NotRunningError: nothing listens on the socket.
      PermissionRefusedError: the socket belongs to another user.
    """

    def __init__(
        self, path: Path, *, timeout_s: float = TIMEOUT_S, users: Collection[int] | None = None
    ) -> None:
        self._path = path
        self._users = users
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._socket.settimeout(timeout_s)
        try:
            self._connect()
        except (FileNotFoundError, ConnectionRefusedError, NotADirectoryError) as error:
            self._socket.close()
            raise NotRunningError(
                f"no murmura daemon answers at {path}",
                "start or resume one with `murmura run`, or name its directory with --state-dir",
            ) from error
        except PermissionError as error:
            self._socket.close()
            raise refusal(f"the daemon at {path}") from error
        except OSError as error:
            self._socket.close()
            raise NotRunningError(f"cannot reach the daemon at {path}: {error}") from error
        if users is not None and peer_uid(self._socket) not in users:
            self._socket.close()
            raise PermissionRefusedError(
                f"the process at {path} does not run as the node's user",
                "name the node's directories with --state-dir and --runtime-dir",
            )

    def _connect(self) -> None:
        try:
            self._socket.connect(str(self._path))
        except PermissionError:
            if self._users is None:
                raise
            with as_root():
                self._socket.connect(str(self._path))

    def __enter__(self) -> ControlClient:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._socket.close()

    def call(self, method: str, *, timeout_s: float = TIMEOUT_S, **params: Scalar) -> Any:
        """Send one request and return its result.

        Raises:
          ControlError: the daemon refused; carries its code, reason and hint.
          NodeError: no response within `timeout_s`, or the listener is not a daemon.
        """
        self.ask(method, **params)
        return self.answer(timeout_s)

    def status(self, *, timeout_s: float = TIMEOUT_S) -> NodeStatus:
        """Return the daemon's status, which may be that of another release. Raises like `call`."""
        status: NodeStatus = self.call("status", timeout_s=timeout_s)
        return status

    def ask(self, method: str, **params: Scalar) -> None:
        """Send one request; `answer` returns its result. Raises NodeError."""
        # A daemon that has closed the connection may have sent the reason.
        with self._explaining(TIMEOUT_S), suppress(BrokenPipeError):
            self._socket.settimeout(TIMEOUT_S)
            self._socket.sendall(pack_request(Request(method=method, params=dict(params))))

    def call_patiently(self, method: str, *, silence_s: float, **params: Scalar) -> Any:
        """Like `call`, for work of any length: fails only if the daemon stops responding for `silence_s`."""
        self.ask(method, **params)
        while not self.has_answer(silence_s):
            with ControlClient(self._path, timeout_s=silence_s, users=self._users) as probe:
                probe.call("status", timeout_s=silence_s)
        return self.answer(silence_s)

    def has_answer(self, wait_s: float) -> bool:
        """Return whether the pending request is answered within this time."""
        return bool(select.select([self._socket], [], [], wait_s)[0])

    def answer(self, timeout_s: float) -> Any:
        """Return the result of the pending request. Raises like `call`."""
        deadline_s = time.monotonic() + timeout_s
        with self._explaining(timeout_s):
            head = self._receive(LENGTH.size, deadline_s)
            length = body_length_untrusted(head, RESPONSE_BYTES_MAX)
            answer = response_untrusted(self._receive(length, deadline_s))
        if isinstance(answer, ControlFailure):
            if answer.code == FORBIDDEN:
                raise refusal(f"the daemon at {self._path}")
            raise ControlError(answer.code, answer.reason, answer.hint)
        return answer

    @contextmanager
    def _explaining(self, timeout_s: float) -> Iterator[None]:
        """Convert socket failures into actionable errors."""
        try:
            yield
        except TimeoutError as error:
            raise NodeError(
                f"the daemon at {self._path} did not answer within {timeout_s:g} s",
                "its log may say why",
            ) from error
        except (ConnectionError, EOFError) as error:
            raise NotRunningError(
                f"the daemon at {self._path} closed the connection during the request"
            ) from error
        except RemoteProtocolError as error:
            raise NodeError(
                f"the process at {self._path} is not a murmura daemon: {error}"
            ) from error

    def _receive(self, count: int, deadline_s: float) -> bytes:
        """Read exactly `count` bytes; the deadline holds for all of them together."""
        received = bytearray()
        while len(received) < count:
            left_s = deadline_s - time.monotonic()
            if left_s <= 0:
                raise TimeoutError
            self._socket.settimeout(left_s)
            chunk = self._socket.recv(min(count - len(received), 1 << 16))
            if not chunk:
                raise EOFError
            received += chunk
        return bytes(received)
