"""Setup that whole models and the trunk of a moe run have in common."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from murmura.protocols.ids import PeerID
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting.device import describe_device, find_device
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.state.initial import InitialState

log = logging.getLogger(__name__)


def open_device(wanted: str) -> str:
    """On the compute thread. Raises DeviceError."""
    device = find_device(wanted)
    log.info("computing on %s", describe_device(device))
    return device


def initial_state(
    context: RunContext, resources: Resources, members: Callable[[], Collection[PeerID]], parts: int
) -> InitialState | None:
    """Return what fetches and serves the checkpoint of a run with `[start]`."""
    if (start := context.run.start) is None:
        return None
    initial = InitialState(
        start,
        context.folder,
        resources.caller,
        resources.codec,
        parts=parts,
        may_reuse=context.may_reuse,
    )
    initial.members = lambda: tuple(members())
    initial.syncing = lambda reason: context.lifecycle.needs_state(context.run.mode, reason)
    return initial
