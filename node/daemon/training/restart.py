"""Delays the restart for a pause or an amendment while it would lose what a full disk has refused."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Final

import trio

from murmura.node.daemon.training.service import TrainingService
from murmura.node.machine.machine import Machine
from murmura.node.stored.checkpoints.service import Checkpoints

log = logging.getLogger(__name__)

_POLL_S: Final = 0.25


async def wait_until_stored(
    machine: Machine, checkpoints: Checkpoints, of_devices: Callable[[], Sequence[str]] = tuple
) -> bool:
    """After a drain, wait while the services repeat their writes. Return whether that was needed.

    A request to stop ends the wait.

    Args:
      of_devices: names what the nodes of further devices have yet to store.
    """
    lifecycle = machine.lifecycle
    training = machine.services.find(TrainingService)
    has_waited = False
    while lifecycle.waits_for_disk:
        model = training.unstored() if training else []
        if not (unstored := [*model, *checkpoints.results.unsaved, *of_devices()]):
            break
        lifecycle.delay = (
            f"training has stopped, and the node keeps {unstored[0]} in memory until the disk"
            " has room"
        )
        if not has_waited:
            log.warning("%s", lifecycle.delay)
            if training and not model:
                training.end()  # a mode that was still loading would start to train
        has_waited = True
        await trio.sleep(_POLL_S)
    lifecycle.delay = ""
    return has_waited
