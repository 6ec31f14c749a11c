"""Serves the control page: the status page with actions, on loopback, for the holder of its link."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path

import trio

from murmura.node.daemon.monitoring.status import build_status
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.recording import history_of
from murmura.node.errors import NodeError
from murmura.node.http.app import build_control_app
from murmura.node.http.listener import BoundedListener
from murmura.node.http.server import listen, serve_app
from murmura.node.machine.control.server import Handler
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.http_address import HttpAddress
from murmura.node.machine.host.page_link import FILE, HOST, PageLink, stored_link

log = logging.getLogger(__name__)


async def serve_page(
    participation: Participation,
    commands: Mapping[str, Handler],
    *,
    task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Serve until cancelled. A node that cannot open its page trains without it."""
    try:
        inner, link = await _listen(participation.machine.paths.state_dir)
    except NodeError as error:
        log.warning("no control page: %s", error.reason)
        task_status.started()
        return
    async with BoundedListener(inner) as listener:
        app = build_control_app(
            status=lambda: build_status(participation, now_unix_s=unix_s()),
            history=partial(history_of, participation),
            farewell=participation.farewell,
            commands=commands,
            secret=link.secret,
        )
        task_status.started()
        await serve_app(app, listener)


async def _listen(state_dir: Path) -> tuple[trio.SocketListener, PageLink]:
    """Keep the link, unless another program has its port and may have received the secret."""
    if link := stored_link(state_dir):
        with suppress(NodeError):
            return (await listen(HttpAddress(HOST, link.port), option="--page"))[0], link
    with suppress(OSError):
        (state_dir / FILE).unlink()
    inner, address = await listen(HttpAddress(HOST, 0), option="--page")
    link = PageLink(address.port, secrets.token_urlsafe(24))
    try:
        write_atomically(state_dir / FILE, f"{link.url}\n".encode())
    except NodeError:
        await inner.aclose()
        raise
    return inner, link
