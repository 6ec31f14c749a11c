"""One peer's whole model in training. Used from one thread, the compute thread; knows nothing of other peers."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.run import RunSpec
from murmura.swarm.hosting.device import precision
from murmura.swarm.hosting.errors import NonFiniteError
from murmura.swarm.hosting.module import HostedModule
from murmura.swarm.hosting.schedule import learning_rate
from murmura.swarm.learner.sample import Turns
from murmura.swarm.learner.task import Batch, Batches, Evaluation, Task, TextTask

log = logging.getLogger(__name__)

_LATE_WARMUP_STEPS: Final = 8


@dataclass(frozen=True, slots=True)
class TrainedBatch:
    """What one batch did."""

    loss: float
    """Mean over its samples, before the step."""
    finite: bool
    """Whether the loss and the gradient were; the model was left alone otherwise."""
    gradient_s: float = field(default=0.0, compare=False)
    """The time of its forward and backward passes; 0 if unknown."""
    samples: int | None = None
    """Its size, if that may differ from the run's batch size."""


class Learner:
    """A model, its optimizer and schedule, and the batches it learns from.

    Args:
      seed: of the initial weights: the run's where all start alike, the peer's own where they are to start independently.
    """

    def __init__(
        self, run: RunSpec, task: Task, batches: Batches, *, seed: int, device: str = "cpu"
    ) -> None:
        self._run = run
        self._task = task
        self._seed = seed
        self._device = device
        self._at_once = task.at_once
        """Samples whose gradient is computed together."""
        self.batches = batches
        self.trained = 0
        """Batches, also those before a roll-back: the position in the data and in the schedule."""
        self._writing = Turns()
        self.hosted = self._new()

    def _new(self) -> HostedModule:
        return HostedModule(self._task.build(self._seed), self._run.optimizer, device=self._device)

    @property
    def flat(self) -> Tensor:
        """All parameters as one vector (n,), the very memory."""
        return self.hosted.flat

    def named_parameters(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return what is trained of the module in its own order, with the names."""
        named = self.hosted.module.named_parameters()
        return [(name, parameter) for name, parameter in named if parameter.requires_grad]

    def train_batch(self) -> TrainedBatch:
        """Learn from the next batch."""
        batch = self.batches(self.trained)
        rate = learning_rate(self._run.optimizer, step=self.trained, steps=self._run.training.steps)
        self.trained += 1
        return self._train(batch, rate)

    def train_samples(
        self, positions: Sequence[int], *, progress: float, scale: float
    ) -> TrainedBatch:
        """Take one step on samples of the order that all peers share.

        Args:
          progress: the run's position in the learning-rate schedule, in steps.
          scale: multiplies the learning rate.
        """
        assert isinstance(self._task, TextTask)
        rate = learning_rate(self._run.optimizer, step=progress, steps=self._run.training.steps)
        if progress >= (warmup := self._run.optimizer.warmup_steps):
            # A peer that joins later has a new optimizer state, which needs its own warmup.
            rate *= min(1.0, (self.hosted.version + 1) / max(1, min(warmup, _LATE_WARMUP_STEPS)))
        return self._train(self._task.batch_at(positions), scale * rate)

    def _train(self, batch: Batch, rate: float) -> TrainedBatch:
        hosted, started_s = self.hosted, time.perf_counter()
        value, gradient = self._within_memory(batch.to(hosted.device))
        gradient_s = time.perf_counter() - started_s
        norm = float(torch.linalg.vector_norm(gradient))
        if not (math.isfinite(value) and math.isfinite(norm)):
            hosted.reset_gradient()
            return TrainedBatch(value, finite=False)
        clip_norm = self._run.optimizer.clip_norm
        if 0.0 < clip_norm < norm:
            gradient.mul_(clip_norm / norm)
        try:
            hosted.apply(gradient, rate=rate)
        except NonFiniteError:
            hosted.reset_gradient()
            return TrainedBatch(value, finite=False)
        return TrainedBatch(value, finite=True, gradient_s=gradient_s)

    def _differentiate(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over a batch and its gradient (n,), computed in as many parts as the task wants."""
        hosted, value = self.hosted, 0.0
        for part in batch.parts(self._at_once):
            share = len(part.x) / len(batch.x)
            with precision(hosted.device):
                loss = self._task.loss(hosted.module, part) * share
            gradients = torch.autograd.grad(loss, hosted.weights)
            value += float(loss.detach())
            if share == 1.0:
                return value, hosted.layout.flatten(gradients, out=hosted.scratch)
            hosted.accumulate(gradients)
            del gradients  # before the next microbatch allocates its own
        return value, hosted.gradient()

    def _within_memory(self, batch: Batch) -> tuple[float, Tensor]:
        """Differentiate, in smaller and smaller parts while the device has no room for them. Raises torch.OutOfMemoryError."""
        while True:
            try:
                return self._differentiate(batch)
            except torch.OutOfMemoryError:
                at_once = min(self._at_once or len(batch.x), len(batch.x))
                if at_once == 1:
                    raise
            # Outside of the handler: its traceback holds what there was no room for.
            self._at_once = at_once // 2
            self.hosted.reset_gradient()
            if self.hosted.device.type == "cuda":
                torch.cuda.empty_cache()
            log.warning("out of memory: samples_at_once=%d device=%s", self._at_once, self._device)

    @torch.no_grad()
    def loss_on(self, vector: Tensor, batch: Batch) -> float:
        """Return what the model would lose on a batch with these parameters (n,)."""
        own = self.flat.clone()
        try:
            self.flat.copy_(vector)
            parts = batch.to(self.hosted.device).parts(self._at_once)
            lost = [
                float(self._task.loss(self.hosted.module, part)) * len(part.x) for part in parts
            ]
            return sum(lost) / len(batch.x)
        finally:
            self.flat.copy_(own)

    def evaluate(self, *, writes: bool = False) -> Evaluation:
        """Look at held-out samples.

        Args:
          writes: a model of text also writes a few words, if it has not just done so.
        """
        module = self.hosted.module
        found = self._task.evaluate(module)
        if not writes:
            return found
        last = self.trained >= self._run.training.steps
        return replace(
            found, sample=self._writing.take(lambda: self._task.write(module), last=last)
        )

    @torch.no_grad()
    def evaluate_on(self, vector: Tensor, *, writes: bool = False) -> Evaluation:
        """Look at held-out samples with these parameters (n,)."""
        own = self.flat.clone()
        try:
            self.flat.copy_(vector)
            return self.evaluate(writes=writes)
        finally:
            self.flat.copy_(own)

    @torch.no_grad()
    def replace_parameters(self, vector: Tensor | None) -> None:
        """Go on from these parameters (n,), or from the initial ones, with a new optimizer state."""
        self.hosted = self._new()
        if vector is not None:
            self.flat.copy_(vector)

    def snapshot(self) -> tuple[int, Mapping[str, Tensor]]:
        """Return batches trained and copies of all that training depends on."""
        return self.trained, self.hosted.snapshot()

    def load(self, tensors: Mapping[str, Tensor], *, trained: int) -> None:
        """Go on from a snapshot."""
        self.hosted.load(tensors)
        self.trained = trained
