"""A gossip team meets the same events as a collective run. Its members differ until the end."""

from __future__ import annotations

import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
import trio

from benchmarks.week.observer import Findings, Observer
from benchmarks.week.runs import team_setting_of
from benchmarks.week.volunteer import Volunteer, World
from benchmarks.week.week import MISHAPS, Week, in_world
from murmura.swarm.gossip.mode import GossipMode
from murmura.swarm.learner.learner import Learner
from murmura.swarm.learner.model import TrainedBatch
from murmura.swarm.learner.task import Batches, Evaluation, Task
from murmura.swarm.mode import RunContext


def play_team(kind: str, seed: int, files: Path) -> Findings:
    async def script(world: World) -> Findings:
        week = Week(world, kind, random.Random(seed), volunteer=Member, observer=_Observer)
        return await week.play(MISHAPS)

    torch.set_num_threads(1)
    return in_world(team_setting_of(kind, seed, files), script)


class Member(Volunteer):
    @property
    def version(self) -> int:
        return self.replica.learner.trained if self.replica else 0

    @property
    def round_steps(self) -> int:
        return 1

    @property
    def is_in_reserve(self) -> bool:
        return False

    def _new_mode(self, context: RunContext) -> Any:
        return _Mode(context, self)


class _Mode(GossipMode):
    def __init__(self, context: RunContext, member: Member) -> None:
        super().__init__(context)
        self._member = member

    def _build_learner(self, task: Task, batches: Batches, *_: Any) -> Learner:
        return self._member.new_learner(task, batches, self._seed)

    def _trained(self, trained: TrainedBatch, evaluation: Evaluation | None) -> None:
        super()._trained(trained, evaluation)
        self._member.trained_s = trio.current_time()


class _Observer(Observer):
    def _check_settled(
        self, group: Sequence[Volunteer], since_s: float, furthest: Volunteer, step: int
    ) -> None:
        """Members need not follow a single one that is further, but must not pull it back."""
        self.note("groups_checked")
        if furthest.version < step:
            self.fail("silent_losses", f"{furthest} has gone back from step {step}")
        if step and any(v.mode._peer and not v.version for v in group):
            self.fail("silent_stalls", f"a member has not received the model of {furthest}")

    def have_stored_it(self) -> bool:
        return all(v.checkpoints._files.has(*v.mode.parts()) for v in self._volunteers)

    def have_one_model(self) -> bool:
        models = [v.replica.learner.flat for v in self._volunteers if v.replica]
        return all(torch.equal(model, models[0]) for model in models)
