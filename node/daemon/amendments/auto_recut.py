"""On the owner's node: recuts a pipeline when its mode finds that due."""

from __future__ import annotations

import logging
from typing import Final

import trio

from murmura.node.daemon.amendments.holding import Holding
from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import NodeError
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.stored.amendments.keys import find_key
from murmura.node.stored.amendments.signing import recut_running
from murmura.node.stored.amendments.store import Store

log = logging.getLogger(__name__)

_LOOK_S: Final = 5.0
_RETRY_S: Final = 600.0
"""Each attempt may pause training."""


async def recut_when_due(participation: Participation, store: Store, holding: Holding) -> None:
    """Run until cancelled."""
    while True:
        await trio.sleep(_LOOK_S)
        if holding.is_recut_due():
            await trio.to_thread.run_sync(_recut, participation, store, abandon_on_cancel=True)
            await trio.sleep(_RETRY_S)


def _recut(participation: Participation, store: Store) -> None:
    try:
        key = find_key(store.newest().owner, participation.key_directories())
    except (NodeError, OSError):
        return  # another node is the owner's
    try:
        recut_running(participation.machine.paths, store, key, _say)
    except NodeError as error:
        log.info("the stages stay as they are for now: %s", error)


def _say(line: str) -> None:
    log.info("recut: %s", line, extra=DISPLAY)
