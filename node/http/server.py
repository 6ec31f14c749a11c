"""Run an application with hypercorn on a `BoundedListener`."""

from __future__ import annotations

import errno
import logging
from typing import Any, Final, cast

import trio
from hypercorn.config import Config
from hypercorn.trio.tcp_server import TCPServer
from hypercorn.trio.worker_context import WorkerContext
from hypercorn.typing import ASGIFramework, LifespanState
from hypercorn.utils import wrap_app

from murmura.node.errors import BusyError, ConfigError, NodeError
from murmura.node.http.keep_alive import announcing_closure
from murmura.node.http.listener import CONNECTION, BoundedListener, DeadlineStream
from murmura.node.machine.host.http_address import HttpAddress

log = logging.getLogger(__name__)

REQUEST_S: Final = 10
"""Timeout for sending a request, and between two requests on one connection."""
_BACKLOG: Final = 128
_HEADER_BYTES_MAX: Final = 8192


async def listen(wanted: HttpAddress, *, option: str) -> tuple[trio.SocketListener, HttpAddress]:
    """Return a listener and its actual address. Raises NodeError, whose hint names `option`."""
    try:
        (inner,) = await trio.open_tcp_listeners(wanted.port, host=wanted.host, backlog=_BACKLOG)
    except OSError as error:
        raise _cannot_listen(wanted, error, option) from error
    return inner, HttpAddress(wanted.host, inner.socket.getsockname()[1])


async def serve_app(app: ASGIFramework, listener: BoundedListener) -> None:
    """Serve until cancelled. An application that reads request bodies must limit the time for that."""
    wrapped = wrap_app(announcing_closure(app), 0, "asgi")
    config = _limits()
    context = WorkerContext(None)

    async def serve(stream: DeadlineStream) -> None:
        CONNECTION.set(stream)
        try:
            # It takes any stream that has a `socket`.
            await TCPServer(wrapped, config, context, LifespanState({}), cast("Any", stream))
        except Exception:
            log.exception("a connection failed")
        finally:
            with trio.CancelScope(shield=True):
                await trio.aclose_forcefully(stream)

    try:
        await trio.serve_listeners(serve, [listener])
    finally:
        # Its connections go with it, also those that the library shields.
        with trio.CancelScope(shield=True):
            await listener.aclose()


def _limits() -> Config:
    config = Config()
    config.accesslog = None
    config.errorlog = None  # the application logs what a request raises
    config.include_server_header = False
    config.h11_max_incomplete_size = _HEADER_BYTES_MAX
    config.h2_max_concurrent_streams = 8
    config.h2_max_header_list_size = _HEADER_BYTES_MAX
    config.websocket_max_message_size = 1024
    config.keep_alive_timeout = REQUEST_S
    config.read_timeout = None  # it would also disconnect a client that awaits a slow response
    return config


def _cannot_listen(address: HttpAddress, error: OSError, option: str) -> NodeError:
    # trio wraps the OS error in another one.
    number = error.errno or getattr(error.__cause__, "errno", None)
    reason = f"cannot listen for HTTP on {address}: {error.strerror or error}"
    if number == errno.EADDRINUSE:
        return BusyError(
            reason, f"stop the program that has this port, or choose another with {option}"
        )
    return ConfigError(reason, f"choose an address of this machine with {option}, or a port")
