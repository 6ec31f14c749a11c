"""Connects the rounds of a run with a recipe to the feed of its sharded corpus."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.protocols.collective.events import PrepareSamples
from murmura.protocols.collective.reserve import SampledCollective
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.collective.upcoming import last_position, upcoming
from murmura.protocols.run import RunSpec
from murmura.swarm.data.shards.feed import Feed

_MARGIN_TOKENS: Final = 1 << 20
"""The first rounds are short, and each is up to three times as long as the last."""


class Prefetch:
    def __init__(self, feed: Feed, core: SampledCollective, run: RunSpec) -> None:
        self._feed = feed
        self._core = core
        self._margin = max(1, _MARGIN_TOKENS // getattr(run.model, "context", 1))

    def follow(self) -> None:
        """Called when the plan may have changed. A peer without the run's state fetches nothing."""
        core = self._core
        plan = self._core.plan
        positions = []
        if core.ready and not (core.finished or core.standby_until or core.in_reserve):
            assigned = core.workload.assigned
            positions = upcoming(core.budget, plan, core.share, assigned, margin=self._margin)
        self._feed.expect(positions, end=last_position(core.budget, plan))

    async def before(self, step: PrepareSamples) -> None:
        await self._feed.ready(step.positions)

    async def narrowed(self, check: SpotCheck) -> SpotCheck:
        """Keep only the pairs that need no download."""
        return replace(check, pairs=await self._feed.at_hand(check.pairs))
