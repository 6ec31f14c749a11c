"""Samples the part of a sharded corpus on which another model is said to have trained.

A peer has only a few shards in memory, and its model has just trained on them. If shards differ in
subject, a much further model may be worse on those. Rows come from verified shards, and not from the
other model's holder, which could choose rows that it has memorized.
"""

from __future__ import annotations

import random

import trio

from murmura.protocols.collective.plan import Plan
from murmura.protocols.collective.recipe import ROUNDS_MIN
from murmura.protocols.collective.scores import lead_positions
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.source import DataSource
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.task import Task


class LeadSample:
    def __init__(self, run: RunSpec, source: DataSource, task: Task, rng: random.Random) -> None:
        self._training = run.training
        self._source = source
        self._task = task
        self._rng = rng

    async def batches(self, plan: Plan, steps: int) -> list[Batch]:
        """Sample this many steps before a plan. Return nothing if most shards are unavailable."""
        size = self._training.batch
        samples = size * max(1, steps, self._training.steps // ROUNDS_MIN)
        end = plan.shares[0].start if plan.shares else plan.cursor
        positions = lead_positions(end, samples, self._rng)
        batches = []
        for position in positions:
            if rows := await self._source.rows_near(position):
                chosen = self._rng.choices(rows, k=size)
                batches.append(await trio.to_thread.run_sync(self._task.batch_of_rows, chosen))
        return batches if 2 * len(batches) >= len(positions) else []
