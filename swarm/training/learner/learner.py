"""The inner loop: one peer's model, optimizer and batches. Used only on the compute thread."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from typing import ClassVar, Final, TypeVar, cast

import torch
from torch import Tensor

from murmura.protocols.run import RunSpec
from murmura.protocols.run.optimizer import MuonSpec
from murmura.protocols.run.quota import Quota
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.residency import bus_seconds
from murmura.swarm.runtime.hosting import finite, spool
from murmura.swarm.runtime.hosting.device import launch_seconds
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.flat import FlatLayout, spans
from murmura.swarm.runtime.hosting.lean_module import LeanModule, WholeModule
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.schedule import learning_rate
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups
from murmura.swarm.training.learner.acceleration import Acceleration
from murmura.swarm.training.learner.microbatches import Microbatches
from murmura.swarm.training.learner.model import NO_CORRECTION, Correction, Evaluator, TrainedBatch
from murmura.swarm.training.learner.passes import FurtherDevices, NoOptimizer, Passes
from murmura.swarm.training.learner.perturbation import Perturbation
from murmura.swarm.training.learner.placement import with_streaming
from murmura.swarm.training.learner.prefetch import NextBatch
from murmura.swarm.training.learner.sample import Sample, Turns
from murmura.swarm.training.learner.task import Batch, Batches, Evaluation, Task, TextTask
from murmura.swarm.training.rehearsal.whole import without_conversations

T = TypeVar("T")
_LATE_WARMUP_STEPS: Final = 8
_PROPORTIONAL_SHARE_MIN: Final = 0.1


class Learner:
    """A model, its optimizer and schedule, and the batches it learns from.

    Args:
      seed: the seed of the initial weights: the run's if all peers start alike, else the peer's
        own.
      spare_bytes: host memory for activations, if known. A GPU's is measured.
      quota: chooses each step's samples in place of `batches`.
      workers: compute shares of each batch on further devices.
    """

    halts: ClassVar[bool] = True

    def __init__(
        self,
        run: RunSpec,
        task: Task,
        batches: Batches,
        *,
        seed: int,
        device: str = "cpu",
        spare_bytes: int | None = None,
        quota: Quota | None = None,
        workers: FurtherDevices | None = None,
        speedups: Speedups = NO_SPEEDUPS,
    ) -> None:
        self._run = run
        self.task = task
        self._seed = seed
        self.batches = batches
        self.trained = 0
        """Batches trained, including rolled-back ones: the position in the data and the schedule."""
        self.quota = quota
        self.anchor: Tensor | None = None
        self.adjust_gradient: Callable[[Tensor], None] = lambda gradient: None
        """Plug-in modes may set these two once, instead of passing a `Correction` to each step."""
        self._writing = Turns()
        self.defers_last_sample = False
        """The final evaluation leaves its sample to `with_samples`, so that the model is saved sooner."""
        optimizer = NoOptimizer if run.is_zeroth_order else run.optimizer
        module = with_streaming(run, task.build(seed), device, spare_bytes)
        self.hosted = HostedModule(module, optimizer, device=device, spare_bytes=spare_bytes or 0)
        self.whole: WholeModule = self.hosted
        """Unlike `hosted`, it includes 16-bit experts."""
        if isinstance(optimizer, MuonSpec) and run.has_lean_experts:
            self.whole = LeanModule(self.hosted, optimizer)
        acceleration = Acceleration(run, self.hosted, speedups, spare_bytes)
        microbatches = Microbatches(
            run, self.hosted, task.at_once, spare_bytes, is_mixed=acceleration.is_mixed
        )
        self.passes = Passes(self.hosted, microbatches, task.loss, acceleration)
        self.passes.reset_gradient = self.whole.reset_gradient
        self.workers = workers
        self.has_samples: Callable[[Sequence[int]], bool] = lambda positions: True
        """Whether drawing these would need no download."""
        self._next = NextBatch()
        if not self.flat.is_cpu:
            self.passes.before_waiting = self._next.prepare
        if run.training.rehearsal and task.text is not None:
            task.prepare(module)
        self._initial_buffers = {n: b.to("cpu", copy=True) for n, b in module.named_buffers()}

    @property
    def flat(self) -> Tensor:
        """All trained parameters as one vector (n,), sharing the model's memory. See `LeanModule.flat`."""
        return self.whole.flat

    @property
    def layout(self) -> FlatLayout:
        return self.whole.layout

    @property
    def evaluator(self) -> Evaluator:
        return self

    @property
    def warnings(self) -> tuple[str, ...]:
        """Why it trains more slowly than its devices could. Any thread may read this."""
        float16 = self.passes.acceleration.float16
        own = (float16.problem,) if float16 and float16.problem else ()
        return *own, *(self.workers.warnings if self.workers else ())

    def named_parameters(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Return the trained parameters with their names, in the module's order."""
        named = self.hosted.module.named_parameters()
        trained = {piece.name for piece in self.layout.pieces}
        return [(name, parameter) for name, parameter in named if name in trained]

    def train_batch(self, correction: Correction = NO_CORRECTION) -> TrainedBatch:
        """Take one inner step on the next batch."""
        rate = learning_rate(self._run.optimizer, step=self.trained, steps=self._run.training.steps)
        batch, samples = self.batch_of(self.trained)
        trained = TrainedBatch(0.0, finite=True)
        if batch is not None:
            trained = self._train(batch, rate, correction)
        self.trained += 1
        return replace(trained, samples=samples)

    def batch_of(self, step: int) -> tuple[Batch | None, int | None]:
        """Return a step's batch, and its size if the quota sets it. The quota may skip a step."""
        if self.quota is None:
            return self._next.take(self.batches, step, then=step + 1), None
        positions = self.quota.positions(step)
        return self._in_order(positions) if positions else None, len(positions)

    def _in_order(self, positions: Sequence[int]) -> Batch:
        """Return these samples, and expect as many of those that follow them."""
        following = tuple(position + len(positions) for position in positions)
        is_useful = not self.flat.is_cpu and self.has_samples(following)
        then = following if is_useful else None
        return self._next.take(self.task.batch_at, tuple(positions), then=then)

    def batch_at(self, positions: Sequence[int]) -> Batch:
        return self.task.batch_at(positions)

    def train_samples(
        self,
        positions: Sequence[int],
        *,
        progress: float,
        scale: float,
        correction: Correction = NO_CORRECTION,
    ) -> TrainedBatch:
        """Take one step on samples of the order that all peers share.

        Args:
          progress: the run's position in the learning-rate schedule, in steps.
          scale: multiplies the learning rate.
        """
        rate = learning_rate(self._run.optimizer, step=progress, steps=self._run.training.steps)
        if progress >= (warmup := self._run.optimizer.warmup_steps):
            # A peer that joins later has a new optimizer state, which needs its own warmup.
            rate *= min(1.0, (self.hosted.version + 1) / max(1, min(warmup, _LATE_WARMUP_STEPS)))
        return self._train(self._in_order(positions), scale * rate, correction)

    def _train(self, batch: Batch, rate: float, correction: Correction) -> TrainedBatch:
        whole = self.whole
        started_s = time.perf_counter()
        value, gradient = self._differentiate(batch)
        gradient_s = time.perf_counter() - started_s
        self._correct(gradient, correction)
        norm = finite.norm(gradient)
        if not (math.isfinite(value) and math.isfinite(norm)):
            whole.reset_gradient()
            return TrainedBatch(value, finite=False)
        clip_norm = self._run.optimizer.clip_norm
        if 0.0 < clip_norm < norm:
            gradient.mul_(clip_norm / norm)
        try:
            whole.apply(gradient, rate=rate)
        except NonFiniteError:
            whole.reset_gradient()
            return TrainedBatch(value, finite=False)
        return TrainedBatch(value, finite=True, gradient_s=self._proportional(gradient_s))

    def try_gradient(self, batch: Batch, read: Callable[[Tensor], T]) -> tuple[T, float]:
        """Return what `read` finds in a batch's gradient (n,), and its time. No step is taken.

        The gradient of 16-bit experts is computed, but left out.
        """
        whole = self.whole
        started_s = time.perf_counter()
        with whole.experts.ignoring_gradients() if isinstance(whole, LeanModule) else nullcontext():
            found = read(self._differentiate(batch)[1])
        passes_s = time.perf_counter() - started_s
        self.hosted.reset_gradient()
        return found, self._proportional(passes_s)

    def _proportional(self, passes_s: float) -> float:
        """Leave out a GPU's time for launches or the bus. The plan then gives it batches that hide it."""
        model = self._run.model.transformer
        layers = model.layers if model else 1
        fixed_s = launch_seconds(self.hosted.device, layers)
        if model and isinstance(module := self.hosted.module, StageModule) and not self.flat.is_cpu:
            fixed_s = max(fixed_s, 2 * bus_seconds(model, module.streamed_layers))
        return max(passes_s - fixed_s, passes_s * _PROPORTIONAL_SHARE_MIN)

    def _correct(self, gradient: Tensor, correction: Correction) -> None:
        anchor = correction.anchor if self.anchor is None else self.anchor
        if anchor is not None:
            self._add_proximal_term(gradient, anchor)
        if correction.adjust_gradient is not None:
            correction.adjust_gradient(gradient)
        self.adjust_gradient(gradient)

    @torch.no_grad()
    def _add_proximal_term(self, gradient: Tensor, anchor: Tensor) -> None:
        data = self._run.data
        if data.fedprox:
            for span in spool.spans(len(gradient)):
                drift = self.flat[span] - anchor[span].to(self.flat)
                gradient[span].add_(drift, alpha=data.fedprox)

    def _differentiate(self, batch: Batch) -> tuple[float, Tensor]:
        """Return the mean loss over a batch and its gradient (n,)."""
        return self._compute(batch, gradient=True), self.hosted.gradient()

    def _compute(self, batch: Batch, *, gradient: bool) -> float:
        if self.workers is not None and (gradient or len(batch.x) > 1):
            return self.workers.compute(self.passes, batch, gradient=gradient)
        return self.passes.compute(batch, len(batch.x), gradient=gradient)

    @torch.no_grad()
    def loss_on(self, vector: Tensor, batch: Batch) -> float:
        """Return the mean loss over a batch with these parameters (n,)."""
        with self.whole.using(vector):
            return self._compute(batch, gradient=False)

    def score(self, vector: Tensor, batch: Batch) -> float:
        """Return the loss by which members judge a model: `training_score` without rehearsal.

        Honest training raises the rehearsal's loss, which starts at zero. In bfloat16 it does so by
        several nats at first, because the gradient ignores changes that round away.
        """
        if self._run.training.rehearsal:
            x, y = without_conversations(batch.x, batch.y)
            batch = replace(batch, x=x, y=y)
        return self.training_score(vector, batch)

    def training_score(self, vector: Tensor, batch: Batch) -> float:
        """Like `loss_on`, without dropout, so that two results can be compared."""
        self.hosted.module.eval()
        try:
            return self.loss_on(vector, batch)
        finally:
            self.hosted.module.train()

    @torch.no_grad()
    def sample_scores(self, vector: Tensor, samples: Sequence[Batch]) -> list[float]:
        """Return the `score` of each single sample in full precision, loading the vector (n,) once."""
        with self.whole.using(vector), self.passes.acceleration.without_autocast():
            loaded = self.whole.in_use
            return [self.score(loaded, sample) for sample in samples]

    @torch.no_grad()
    def perturbed_loss(self, origin: Tensor, perturbation: Perturbation, batch: Batch) -> float:
        """Return the `training_score` at `origin + perturbation`. The parameters end at `origin` (n,).

        They are restored by copying, because subtracting the perturbation would not be exact.
        """
        try:
            for span in spans(len(origin)):
                self.flat[span] = perturbation[span].add_(origin[span])
            return self.training_score(self.flat, batch)
        finally:
            spool.copy_into(self.flat, origin)

    def evaluate(self, *, writes: bool = False) -> Evaluation:
        """Compute the validation loss.

        Args:
          writes: a language model also generates a sample, unless it has done so recently.
        """
        found = self._validate()
        last = self.trained >= self._run.training.steps
        if not writes or (last and self.defers_last_sample):
            return found
        return self.with_samples(found, last=last)

    def with_samples(self, found: Evaluation, last: bool = True) -> Evaluation:
        """Add what the present model writes. Unless it is the `last`, that may not be due."""
        sample, taught = self._writing.take(self._write, last=last) or (None, None)
        return replace(found, sample=sample, taught_sample=taught)

    def _validate(self) -> Evaluation:
        task = self.task
        module = self.hosted.module
        microbatches = self.passes.microbatches
        if self.workers is not None:
            loss = functools.partial(self._compute, gradient=False)
            if found := task.evaluate_with(module, loss):
                return found
        with self.passes.acceleration.inference():
            return microbatches.retrying(lambda: task.evaluate(module, microbatches.split))

    def _write(self) -> tuple[Sample | None, Sample | None]:
        task = self.task
        module = self.hosted.module
        with self.passes.acceleration.inference():
            return task.write(module), task.write_taught(module)

    @torch.no_grad()
    def evaluate_on(self, vector: Tensor, *, writes: bool = False) -> Evaluation:
        """Evaluate these parameters (n,) instead of the model's own."""
        with self.whole.using(vector):
            return self.evaluate(writes=writes)

    @torch.no_grad()
    def replace_parameters(self, vector: Tensor | None) -> None:
        """Restart in place from these parameters (n,), or the initial ones, with a new optimizer state."""
        if vector is None:
            build = functools.partial(self.task.build, self._seed)
            model_kind(self._run.model).reinitialize(self.hosted.module, build)
        self.whole.restart(self.flat if vector is None else vector)
        for name, buffer in self.hosted.module.named_buffers():
            buffer.copy_(self._initial_buffers[name])

    def reset(self, run: RunSpec, task: Task, batches: Batches) -> None:
        """Become a new learner for another length or rate of a run on text, without loading again."""
        cast("TextTask", task).share_loss(cast("TextTask", self.task))
        self._run = run
        self.task = task
        self.batches = batches
        self.quota = task.quota
        self.trained = 0
        self.replace_parameters(None)

    def state(self) -> tuple[int, Mapping[str, Tensor]]:
        """Like `snapshot`, but with views that the next step changes."""
        return self.trained, self.whole.state(compact=True)

    def snapshot(self) -> tuple[int, Mapping[str, Tensor]]:
        """Return the batch count and a copy of the training state."""
        return self.trained, self.whole.snapshot(compact=True)

    def load(self, tensors: Mapping[str, Tensor], *, trained: int) -> None:
        """Resume from a snapshot."""
        self.whole.load(tensors)
        self.trained = trained
