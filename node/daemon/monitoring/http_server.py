"""The node's HTTP server: hypercorn on our listener, in the daemon's nursery. Importing costs 13 MB.

It must not affect training: connections and requests are bounded, an exception fails only its
request, and all responses come from memory.
"""

from __future__ import annotations

import functools
import logging
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.monitoring.liveness import alive_problem, ready_problem, started_problem
from murmura.node.daemon.monitoring.status import build_status
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.recording import history_of
from murmura.node.errors import ConfigError, NodeError, file_error
from murmura.node.http.access import Access
from murmura.node.http.app import Shown, build_app
from murmura.node.http.listener import BoundedListener
from murmura.node.http.server import listen, serve_app
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.http_address import HttpAddress, parse_address
from murmura.node.machine.host.logs import DISPLAY
from murmura.protocols.status.node import HttpStatus, NodeStatus

log = logging.getLogger(__name__)

SHARED_S: Final = 0.5
"""How long a built status is cached for scrapes and page loads."""
_TOKEN_BYTES_MAX: Final = 256


class HttpServer:
    """Serves a node's metrics, health checks and status page. Created by `open_server`."""

    def __init__(
        self, participation: Participation, address: HttpAddress, listener: BoundedListener
    ) -> None:
        self._participation = participation
        self._machine = participation.machine
        self.address = address
        self._listener = listener
        self._status: tuple[float, NodeStatus] | None = None
        token = _token_for(address, participation.machine.paths.state_dir / "http-token")
        names = frozenset(name.lower() for name in participation.machine.config.http_hosts)
        self._app = build_app(
            Shown(
                status=self._shared_status,
                history=lambda: history_of(participation),
                alive=functools.partial(alive_problem, self._machine),
                ready=functools.partial(ready_problem, participation),
                started=functools.partial(started_problem, self._machine),
                farewell=participation.farewell,
                may_show_text=self._may_show_text,
            ),
            Access(names=names, token=token, admits_all=address.is_loopback),
            cookie=f"murmura-token-{address.port}",
        )

    def status(self) -> HttpStatus:
        """Return the server's own part of the status."""
        return {
            "address": str(self.address),
            "connections": self._listener.connections,
            "connections_closed_early": self._listener.closed_early,
        }

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Serve until cancelled."""
        task_status.started()
        await serve_app(self._app, self._listener)

    def _shared_status(self) -> NodeStatus:
        now_s = trio.current_time()
        if self._status is None or now_s - self._status[0] >= SHARED_S:
            self._status = (now_s, build_status(self._participation, now_unix_s=unix_s()))
        return self._status[1]

    def _may_show_text(self) -> bool:
        """Own data stays on this machine. With `http_hosts`, a proxy may forward other machines."""
        run = self._participation.membership.spec
        is_remote = not self.address.is_loopback or bool(self._machine.config.http_hosts)
        return not (is_remote and run is not None and run.has_own_data)


@asynccontextmanager
async def open_server(participation: Participation) -> AsyncIterator[HttpServer]:
    """Listen on the configured address during the block. Raises NodeError, e.g. if the port is in use."""
    wanted = parse_address(participation.machine.config.http_listen)
    inner, address = await listen(wanted, option="--http-listen")
    async with BoundedListener(inner) as listener:
        server = HttpServer(participation, address, listener)
        log.info("http: address=%s", server.address, extra=DISPLAY)
        yield server


def _token_for(address: HttpAddress, path: Path) -> str:
    """Loopback is of use without the token, so a full disk does not close it. Raises NodeError."""
    try:
        return load_token(path)
    except NodeError as error:
        if not address.is_loopback:
            raise
        log.warning("the status page shows only figures: %s", error.reason)
        return secrets.token_urlsafe(32)


def load_token(path: Path) -> str:
    """Return the token file's content, generated unless the operator wrote one. Raises NodeError."""
    try:
        if not path.exists():
            write_atomically(path, secrets.token_urlsafe(32).encode() + b"\n")
        text = path.read_text("ascii").strip()
    except UnicodeDecodeError:
        text = ""
    except OSError as error:
        raise file_error(error, f"cannot read {path}") from error
    if not 16 <= len(text) <= _TOKEN_BYTES_MAX:
        raise ConfigError(
            f"{path} holds no token: 16 to {_TOKEN_BYTES_MAX} characters of ASCII",
            "remove the file, and the node creates a new one",
        )
    return text
