"""Serves the control socket from the daemon's event loop.

Only the node's user and root may connect: the socket is 0600 in a 0700 directory, and the peer UID
is also checked in case permissions change. Handlers respond from memory, or wait
under the request's deadline. Transfers are bounded in both size and time.
"""

from __future__ import annotations

import logging
import math
import os
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TypeAlias

import trio

from murmura.node.errors import BusyError, ControlError, NodeError, PermissionRefusedError
from murmura.node.machine.control.messages import (
    FORBIDDEN,
    LENGTH,
    REQUEST_BYTES_MAX,
    ControlFailure,
    Request,
    Scalar,
    body_length_untrusted,
    pack_failure,
    pack_result,
    request_untrusted,
)
from murmura.node.machine.host.paths import make_private_dir
from murmura.protocols.errors import RemoteProtocolError
from murmura.swarm.runtime.hosting.errors import ClosedError
from murmura.swarm.runtime.system.calls import peer_uid
from murmura.swarm.runtime.waiting import Changes

log = logging.getLogger(__name__)

Params: TypeAlias = Mapping[str, Scalar]
Handler: TypeAlias = Callable[[Params], Awaitable[Any]]

CONNECTIONS_MAX: Final = 32
"""A few terminals and a monitoring agent; more is a mistake in a script."""
IDLE_S: Final = 60.0
"""Idle connections are closed after this long. `status --watch` polls every second."""
TRANSFER_S: Final = 30.0
"""To receive one request, or to send one answer. Includes the daemon's own pauses while it loads torch."""
LOOK_EVERY_S: Final = 10.0
"""Interval between checks that our socket still exists."""
HANDLER_S: Final = 3700.0
"""The longest command, `ended`, waits for a drain, which takes an hour at most."""
_UNLIMITED: Final = ("export", "leave")
"""Commands whose time grows with the model. Their transfers time out when they stall."""
LAST_ANSWERS_S: Final = 1.0
"""Grace period for pending requests at shutdown."""


def listen(path: Path) -> trio.SocketListener:
    """Bind the control socket, 0600, replacing one left by a daemon that was killed.

    The caller holds the state directory's lock, but a shared runtime directory may have a live socket.

    Raises:
      BusyError: another daemon is listening there.
      PermissionRefusedError: the directory is not accessible.
    """
    _refuse_living_socket(path)
    sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        path.unlink(missing_ok=True)
        # Set the mode at creation, so that there is no window in which others could connect.
        previous = os.umask(0o177)
        try:
            sock.bind(str(path))
        finally:
            os.umask(previous)
        sock.listen(CONNECTIONS_MAX)
    except OSError as error:
        sock.close()
        raise PermissionRefusedError(
            f"cannot create the control socket {path}: {error.strerror}",
            "choose another --runtime-dir",
        ) from error
    return trio.SocketListener(trio.socket.from_stdlib_socket(sock))


def _refuse_living_socket(path: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        probe.settimeout(1.0)
        try:
            probe.connect(str(path))
        except OSError:
            return
    raise BusyError(
        f"another murmura daemon answers at {path}",
        "give this one its own directory with --state-dir, or stop the other with `murmura drain`",
    )


class ControlServer:
    """Dispatches requests by name to async handlers, which take the parameters."""

    def __init__(self, handlers: Mapping[str, Handler]) -> None:
        self._handlers = handlers
        self._connections = 0
        self._unanswered = 0
        self._answered = Changes()

    async def answer_last(self) -> None:
        """Wait briefly for pending requests to finish."""
        with trio.move_on_after(LAST_ANSWERS_S):
            while self._unanswered:
                await self._answered.wait()

    async def serve(self, listener: trio.SocketListener) -> None:
        """Accept until cancelled."""
        async with trio.open_nursery() as nursery:
            await trio.serve_listeners(self._converse, [listener], handler_nursery=nursery)

    async def serve_at(self, path: Path, listener: trio.SocketListener) -> None:
        """Accept until cancelled, and rebind if e.g. a /tmp cleaner removes the socket."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.serve, listener)
            while True:
                await trio.sleep(LOOK_EVERY_S)
                if path.exists():  # noqa: ASYNC240 - the directory is in memory
                    continue
                try:
                    make_private_dir(path.parent, "--runtime-dir")
                    nursery.start_soon(self.serve, listen(path))
                    log.warning("recreated the missing control socket: path=%s", path)
                except NodeError as error:
                    log.error("the control socket is gone: %s", error)

    async def _converse(self, stream: trio.SocketStream) -> None:
        """Serve one connection. No failure on it may stop the daemon."""
        async with stream:
            if peer_uid(stream.socket) not in (0, os.geteuid()):
                with suppress(trio.BrokenResourceError, trio.TooSlowError):
                    await _send(
                        stream, pack_failure(ControlFailure(code=FORBIDDEN, reason="not allowed"))
                    )
                return
            if self._connections >= CONNECTIONS_MAX:
                return
            self._connections += 1
            try:
                with suppress(
                    trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError
                ):
                    while await self._exchange(stream):
                        pass
            finally:
                self._connections -= 1

    async def _exchange(self, stream: trio.SocketStream) -> bool:
        """Answer one request. False when the connection should be closed."""
        head = bytearray()
        with trio.move_on_after(IDLE_S):
            head += await stream.receive_some(LENGTH.size)
        if not head:
            return False
        try:
            with trio.fail_after(TRANSFER_S):
                head += await _receive(stream, LENGTH.size - len(head))
                length = body_length_untrusted(bytes(head), REQUEST_BYTES_MAX)
                request = request_untrusted(await _receive(stream, length))
        except EOFError:
            return False
        except RemoteProtocolError as error:
            failure = ControlFailure(code="bad-request", reason=error.reason)
            await _send(stream, pack_failure(failure))
            return False  # the stream cannot be resynchronized after a bad request
        self._unanswered += 1
        try:
            await _send(stream, await self._answer(request))
        finally:
            self._unanswered -= 1
            self._answered.notify()
        return True

    async def _answer(self, request: Request) -> bytes:
        handler = self._handlers.get(request.method)
        if handler is None:
            known = ", ".join(sorted(self._handlers))
            reason = "the daemon has no such command"
            return pack_failure(
                ControlFailure(code="unknown-method", reason=reason, hint=f"known: {known}")
            )
        try:
            with trio.fail_after(math.inf if request.method in _UNLIMITED else HANDLER_S):
                return pack_result(await handler(request.params))
        except ControlError as error:
            failure = ControlFailure(code=error.code, reason=error.reason, hint=error.hint)
        except NodeError as error:
            failure = ControlFailure(code="failed", reason=error.reason, hint=error.hint)
        except ClosedError:
            failure = ControlFailure(
                code="not-now", reason="training has ended meanwhile", hint="try again"
            )
        except trio.TooSlowError:
            failure = ControlFailure(code="too-slow", reason=f"not done within {HANDLER_S:g} s")
        except Exception:
            log.exception("control command failed: method=%s", request.method)
            failure = ControlFailure(
                code="failed", reason="a bug in the daemon; its log has the details"
            )
        return pack_failure(failure)


async def _receive(stream: trio.SocketStream, count: int) -> bytes:
    received = bytearray()
    while len(received) < count:
        chunk = await stream.receive_some(count - len(received))
        if not chunk:
            raise EOFError
        received += chunk
    return bytes(received)


async def _send(stream: trio.SocketStream, data: bytes) -> None:
    with trio.fail_after(TRANSFER_S):
        await stream.send_all(data)
