"""A gossip peer's training steps and evaluations."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Final

import trio
from torch import Tensor

from murmura.protocols.gossip.events import Assignment
from murmura.protocols.learning.validation import Validation
from murmura.swarm.gossip.models import Models
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.hosting.schedule import learning_rate
from murmura.swarm.training.learner.model import Correction, TrainedBatch
from murmura.swarm.training.learner.task import Evaluation

_DATA_WAIT_S: Final = 5.0


class Steps:
    """`retain` is the hook of that name."""

    def __init__(
        self, context: RunContext, models: Models, retain: Callable[[Validation, Tensor], None]
    ) -> None:
        self._training = context.run.training
        self._optimizer = context.run.optimizer
        self._untested = 0
        """Steps since the last whose gain was measured."""
        self._samples: int | None = None
        """This peer's part of the work that members divide."""
        self._source = context.source
        self._models = models
        self._retain = retain

    async def prepare(
        self,
        assignment: Assignment,
        is_wanted: Callable[[], bool],
        save: Callable[[], Awaitable[None]],
    ) -> bool:
        """Wait for a step's samples while they are wanted, and return whether they have come."""
        self._source.expect(assignment.upcoming, end=self._training.steps * self._training.batch)
        while is_wanted():
            with trio.move_on_after(_DATA_WAIT_S):
                await self._source.ready(assignment.positions)
                return True
            await save()  # no step may follow that would offer a checkpoint
        self._source.expect((), end=0)
        return False

    # --- on the compute thread ---

    def train(self, assignment: Assignment | None) -> tuple[TrainedBatch, Evaluation | None]:
        """Take one step, and evaluate the model if that is due."""
        learner = self._models.learner
        before = learner.trained
        correction = Correction(anchor=self._models.base)
        started_s = time.perf_counter()
        if assignment is None:
            trained = learner.train_batch(correction)
        else:
            trained = self._train_and_test(assignment, correction)
        self._models.training_seconds += time.perf_counter() - started_s
        if assignment is None:
            is_due = self._is_evaluated(before, learner.trained)
        else:
            is_due = self._completes_interval(assignment)
        return trained, self.evaluate(writes=True) if is_due and trained.finite else None

    def evaluate(self, *, writes: bool = False) -> Evaluation | None:
        learner = self._models.learner
        if learner.evaluator is None:
            return None
        evaluation = learner.evaluator.evaluate(writes=writes)
        if evaluation.has_loss:
            self._retain(Validation(learner.trained, evaluation.loss), learner.flat)
        return evaluation

    def _train_and_test(self, assignment: Assignment, correction: Correction) -> TrainedBatch:
        """Take a step, and now and then measure it for `SelfTest.gain`."""
        models = self._models
        evaluator = models.learner.evaluator
        self._untested += 1
        is_due = self._untested >= models.screen.gain_every
        rate = learning_rate(self._optimizer, step=assignment.progress, steps=self._training.steps)
        if not (models.spec.screen and evaluator and is_due and rate):
            return self._train_share(assignment, correction)
        self._untested = 0
        batch = evaluator.batch_at(assignment.positions)
        before = evaluator.training_score(models.learner.flat, batch)
        trained = self._train_share(assignment, correction)
        after = evaluator.training_score(models.learner.flat, batch)
        models.screen.note_gain((before - after) / rate)
        return trained

    def _train_share(self, assignment: Assignment, correction: Correction) -> TrainedBatch:
        learner = self._models.learner
        samples = len(assignment.positions)
        trained = learner.train_samples(
            assignment.positions,
            progress=assignment.progress,
            scale=assignment.lr_scale,
            correction=correction,
        )
        step = int(assignment.progress + samples / self._training.batch)
        learner.trained = min(step, self._training.steps - 1)  # the last is the agreed model's
        return replace(trained, samples=samples)

    def _is_evaluated(self, before: int, step: int) -> bool:
        every = self._training.evaluate_every
        if not every:
            return False
        if step >= self._training.steps:
            return not self._models.spec.one_model
        return step // every > before // every

    def _completes_interval(self, assignment: Assignment) -> bool:
        """Count only this peer's samples, so that evaluations take the same share in any group."""
        training = self._training
        interval = training.evaluate_every * training.batch
        samples = len(assignment.positions)
        if self._samples is None:  # after a restart, assume this share of every earlier step
            self._samples = round(assignment.progress * samples)
        before = self._samples
        self._samples += samples
        is_over = self._samples >= training.steps * training.batch
        return bool(interval) and not is_over and self._samples // interval > before // interval
