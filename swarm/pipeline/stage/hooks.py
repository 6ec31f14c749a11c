"""Callbacks from a pipeline peer to the node that runs it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Record
from murmura.swarm.inputs.models.cut import Cut
from murmura.swarm.runtime.state.part import Part

if TYPE_CHECKING:
    from torch import Tensor

    from murmura.swarm.pipeline.stage.model import HostedStage
    from murmura.swarm.pipeline.stage.transcript import Transcript


async def _nothing(part: Part) -> None:
    pass


async def _nowhere(stage: int, record: Record) -> None:
    """Return no checkpoint."""


@dataclass(slots=True)
class PeerHooks:
    """The callbacks. Unless noted otherwise, they run on the event loop, and must not raise or block."""

    record_learned: Callable[[Record], None] = lambda record: None
    syncing: Callable[[str], None] = lambda reason: None
    serving: Callable[[str], None] = lambda reason: None
    left: Callable[[], None] = lambda: None
    """Called when a drain has finished, and this node holds no work or state that others need."""
    refuses_work: Callable[[], str | None] = lambda: None
    """Returns why the node currently accepts no work, or None. It is not called while draining."""
    stepped: Callable[[Part], Awaitable[None]] = _nothing
    """Called after each optimizer step. It may wait only for the compute thread, and the next step waits for it."""
    on_disk: Callable[[int, Record], Awaitable[Mapping[str, Tensor] | None]] = _nowhere
    """Returns a stage's state after a record's step, if this node has a checkpoint of it. It may wait."""
    before_step: Callable[[HostedStage, Record], None] = lambda hosted, record: None
    """Called on the compute thread, just before the record's step changes the parameters."""
    best_part: Callable[[str], Part | None] = lambda name: None
    """Returns a retained stage of the best model, by its name in the `state` service."""
    fetch_weights: Callable[[Cut], Awaitable[None]] | None = None
    """Waits until a stage's pretrained weights are on disk; None if all are."""
    transcript: Transcript | None = None
    """Keeps the stage's tensors, in an audited run."""
    chooses_audit: Callable[[int], bool] = lambda step: False
    """Returns whether this node, as the leader, wants the step that it is about to commit audited."""
    audit_chosen: Callable[[int], None] = lambda step: None
    """Called when the leader has chosen that step. The stage still has the state before it."""
    may_replace_history: Callable[[PeerID], bool] = lambda peer: False
    """See `protocols.pipeline.recovery.merge.Merge`."""
