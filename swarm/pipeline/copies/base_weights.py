"""Takes over the pretrained weights of a stage, when the only member that has them leaves for good."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

import trio

from murmura.protocols.pipeline.settings import PipelineSpec
from murmura.swarm.mode import RunContext
from murmura.swarm.pipeline.transfer.shapes import stage_cut


def depends_on_members(context: RunContext) -> bool:
    """Tell whether the base model is divided among the members, and has no other source."""
    run = context.run
    return bool(run.settings(PipelineSpec).weights_sha256) and not run.model.published


def weights_text(stage: int) -> str:
    return f"the base weights of stage {stage}"


async def stages_on_disk(context: RunContext) -> set[int]:
    """Return the stages whose weights this node has, also from before its last start."""
    has = context.has_weights
    stages = range(context.run.settings(PipelineSpec).stages)
    return {stage for stage in stages if has and await has(stage_cut(context.run, stage))}


class BaseWeights:
    """Calls `ended` after each download, during which the node shows that it is syncing."""

    def __init__(self, context: RunContext, ended: Callable[[], None]) -> None:
        table = context.run.settings(PipelineSpec)
        model = context.run.model.directory
        is_download = model is not None and Path(model.folder).is_relative_to(context.folder)
        is_partial = is_download and table.weights_sha256
        self.stages = set() if is_partial else set(range(table.stages))
        """Those whose weights this node, or the Hub, can supply."""
        self._context = context
        self._ended = ended
        self._download: tuple[int, trio.CancelScope] | None = None

    @property
    def is_advancing(self) -> bool:
        return self._download is not None and self._context.is_downloading()

    async def scan(self) -> None:
        self.stages.update(await stages_on_disk(self._context))

    def want(self, stages: Sequence[int], nursery: trio.Nursery) -> None:
        """Download one of these stages, and cancel the download of any other."""
        if self._download is not None:
            stage, scope = self._download
            if stage not in stages:
                scope.cancel()
        elif stages:
            self._download = stages[0], trio.CancelScope()
            nursery.start_soon(self._fetch, *self._download)

    async def _fetch(self, stage: int, scope: trio.CancelScope) -> None:
        try:
            with scope:
                if self._context.fetch_weights is not None:
                    await self._context.fetch_weights(stage_cut(self._context.run, stage))
                self.stages.add(stage)
        finally:
            self._download = None
        self._ended()
