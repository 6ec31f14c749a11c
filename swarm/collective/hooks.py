"""What a collective peer reports to the mode that runs it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import trio

from murmura.protocols.ids import PeerID
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.whole_model.peer import Hooks


async def _do_nothing(_: object) -> None:
    await trio.lowlevel.checkpoint()


@dataclass(slots=True, kw_only=True)
class CollectiveHooks(Hooks):
    """Callbacks to the mode that runs the peer."""

    trained: Callable[[TrainedBatch], None]
    stepped: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Called between local steps. May wait, but only for the compute thread."""
    averaged: Callable[[], Awaitable[None]]
    """Called when the outer state has changed. May wait, but only for the compute thread."""
    finished: Callable[[], Awaitable[None]]
    """Called when the outer state is the run's final model. May wait."""
    stopped: Callable[[], None] = lambda: None
    step_weight: Callable[[PeerID], float] = lambda peer: 1.0
    """Multiplies the weight that a member claims, if the members' steps differ in size."""
    abandons: Callable[[int], Awaitable[None]] = _do_nothing
    """Called before another lineage is adopted, with the last step that both share. May wait."""
    adopted: Callable[[bool], Awaitable[None]] = _do_nothing
    """Called after an adoption, with whether we have had another state of its version. May wait."""
