"""Connects the rounds of a run with a recipe to the source of its streamed data."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from murmura.protocols.collective.adaptive.planning import AdaptivePlanning
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import PrepareSamples
from murmura.protocols.collective.spot_checks import SpotCheck
from murmura.protocols.collective.upcoming import last_position, upcoming
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.source import DataSource

_MARGIN_TOKENS: Final = 1 << 20
"""The first rounds are short, and each is up to three times as long as the last."""


class Prefetch:
    def __init__(
        self, source: DataSource, core: Collective[AdaptivePlanning], run: RunSpec
    ) -> None:
        self._source = source
        self._core = core
        self._margin = max(1, _MARGIN_TOKENS // run.model.context)

    def follow(self) -> None:
        """Called when the plan may have changed. A peer without the run's state fetches nothing."""
        core = self._core
        assignment = core.planning.assignment
        roster = core.planning.roster
        budget = assignment.budget
        plan = assignment.plan
        positions = []
        if core.state.ready and not (core.finished or roster.standby_until or roster.in_reserve):
            assigned = assignment.work.assigned
            positions = upcoming(budget, plan, assignment.share, assigned, margin=self._margin)
        self._source.expect(positions, end=last_position(budget, plan))

    async def before(self, step: PrepareSamples) -> None:
        await self._source.ready(step.positions)

    async def narrowed(self, check: SpotCheck) -> SpotCheck:
        """Keep only the pairs that need no download."""
        return replace(check, pairs=await self._source.at_hand(check.pairs))
