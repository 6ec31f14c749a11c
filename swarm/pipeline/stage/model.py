"""One stage of the model, with its forward pass, backward pass, loss and optimizer step.

Rules:
  - The backward pass recomputes the forward pass unless it is cached (`kept`), so any replica can serve any call.
  - Inputs may be on any device. Results stay on the stage's, where they are encoded.
  - Steps count from 0. `version` is the number of optimizer steps applied, and so the current step.
  - Gradients accumulate per microbatch. `swarm.runtime.hosting.module` implements accumulation and snapshots.

Shapes: m microbatches in one call, B = m * sequences, T tokens, C = width, n parameters.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Hashable, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

import torch
from torch import Tensor
from torch.utils.checkpoint import checkpoint

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.pipeline.view import LOSS_MAX
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.footprint import gpu_activation_bytes
from murmura.swarm.inputs.models.residency import STAGE_CACHE_SHARE, Residency
from murmura.swarm.pipeline.stage.activations import KeptForwards
from murmura.swarm.pipeline.stage.objective import stage_objective
from murmura.swarm.pipeline.stage.sample import joined_sample, sample_of
from murmura.swarm.pipeline.transfer.shapes import microbatches_of, stage_cut
from murmura.swarm.runtime.hosting.cpu_bfloat16 import choose_cpu_bfloat16
from murmura.swarm.runtime.hosting.device import (
    find_device,
    has_own_memory,
    precision,
    release_cache,
    tensor_core_dtype,
)
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.finite import require_finite
from murmura.swarm.runtime.hosting.memory import Shortage, is_device_full
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.schedule import exact_cos, learning_rate
from murmura.swarm.training.learner.placement import stream

log = logging.getLogger(__name__)

Result = TypeVar("Result")

_PASS_SHARE: Final = 0.75
"""What one pass takes of the free part of a GPU's cache."""


@dataclass(frozen=True, slots=True)
class LossResult:
    """The result of the last stage."""

    losses: tuple[float, ...]
    """Each microbatch's mean loss, in nats per token."""
    grad_x: Tensor | None
    """The (B, T, C) gradient of the sum of `losses`, or None if this is also the first stage."""


def open_stage(
    run: RunSpec,
    stage: int,
    device: str,
    spare_bytes: int = 0,
    *,
    float16: bool = True,
    cpu_bfloat16: bool = False,
) -> HostedStage:
    """Build a stage on the requested device. Raises DeviceError.

    Args:
      spare_bytes: Host memory for activations; a GPU uses its own. Half is for the running call, and half for cached
        forward passes.
      float16: A GPU may round its large products to float16 where it does not use bfloat16.
      cpu_bfloat16: A CPU may train with bfloat16 products, as a GPU does.
    """
    hosted = HostedStage(run, stage, find_device(device), spare_bytes=spare_bytes)
    hosted.kept.spare_bytes = hosted.module.activation_budget = spare_bytes // 2
    if cpu_bfloat16:
        hosted.cpu_bfloat16 = choose_cpu_bfloat16(run, hosted, spare_bytes, staged=True)
    hosted.lift_limits()
    hosted.module.speed_up(
        lambda: float16, cpu_bfloat16=hosted.cpu_bfloat16, spare_bytes=spare_bytes
    )
    return hosted


class HostedStage(HostedModule):
    """A stage of the run's model, with its gradient and optimizer state.

    Replicas must stay bit-identical even if only some have a GPU, so optimizer steps run on the CPU.
    """

    module: StageModule

    def __init__(
        self, run: RunSpec, stage: int, device: str = "cpu", *, spare_bytes: int = 0
    ) -> None:
        self.kept = KeptForwards(spare_bytes)
        self.shortage = Shortage()
        self.cpu_bfloat16 = False
        self.sample = torch.zeros(1)
        """In an audited run, some elements of the gradient that was accumulated last."""
        self.run = run
        self.stage = stage
        self.is_first = stage == 0
        pipeline = pipeline_of(run)
        self._rows_max: int | None = None
        """Sequences computed at once, after a microbatch has run out of memory."""
        self.is_last = stage == pipeline.stages - 1
        module = build_stage(pipeline.model, pipeline.stages, stage, run.seed, pipeline.layers)
        module.sequence_weight = 1 / pipeline.sequences
        if model := run.model.transformer:
            is_mixed = tensor_core_dtype(torch.device(device)) == torch.bfloat16
            cut = stage_cut(run, stage)
            residency = Residency.of_stage(run, model, cut, pipeline.samples, is_mixed=is_mixed)
            stream(module, residency, device, spare_bytes)
        super().__init__(module, pipeline.optimizer, device=device, apart=device != "cpu")
        self._objective = stage_objective(run, module)

    def retrying(self, call: Callable[[], Result]) -> Result:
        """Run a call, retrying with less memory whenever it runs out, as long as that is possible."""
        if self.shortage.may_be_over():
            self.lift_limits()
        counted = self.counted
        while True:
            try:
                return call()
            except RuntimeError as error:
                if not is_device_full(error) or self.counted != counted or not self._use_less():
                    raise
            release_cache(self.device)

    def lift_limits(self) -> None:
        """Compute whole microbatches, and on a GPU plan with the memory that is free now."""
        self._rows_max = None
        if self.device.type == "cpu":
            return
        # A call computes its gradient beside the accumulator.
        room = max(0, self.free_bytes() + self.kept.used_bytes - self.flat.nbytes)
        if (model := self.run.model.transformer) and has_own_memory(self.device):
            room = gpu_activation_bytes(model, stage_cut(self.run, self.stage), room)
        else:
            room //= 2
        self.kept.spare_bytes = 0 if self.is_last else int(STAGE_CACHE_SHARE * room)
        self.module.activation_budget = room - self.kept.spare_bytes

    def _use_less(self) -> bool:
        """Reduce memory use: cache fewer forward passes, then none, then compute fewer sequences at once, then recompute layers."""
        self.shortage.occurred()
        if self.kept.spare_bytes:
            self.kept.spare_bytes = self.kept.used_bytes // 2
            self.kept.clear()
            log.warning("out of memory, caching fewer activations: bytes=%d", self.kept.spare_bytes)
        elif (rows := self._rows_max or pipeline_of(self.run).sequences) > 1:
            self._rows_max = rows // 2
            log.warning("out of memory: samples_at_once=%d device=%s", rows // 2, self.device)
        elif self.module.activation_budget != 0:
            self.module.activation_budget = 0
            log.warning("out of memory, recomputing activations: device=%s", self.device)
        else:
            return False
        return True

    # --- calls of trainers -------------------------------------------------------------------------------------

    def forward(self, x: Tensor, *, key: Hashable | None = None) -> Tensor:
        """Map (B, T) tokens or (B, T, C) activations to (B, T, C). Raises NonFiniteError.

        Args:
          key: If set, cache the activations, if there is room, for a backward pass with the same key.
        """
        if key is not None and self.kept.has_room(x):
            y = self.kept.add(key, self._as_leaf(x), self._cached_activations).detach()
        else:
            with torch.no_grad():
                y = self._activations(x.to(self.device))
        require_finite(y)
        return y

    def backward(
        self, x: Tensor, grad_y: Tensor, *, count: bool, key: Hashable | None = None
    ) -> Tensor | None:
        """Run the backward pass, and return the gradient of `x`, or None at the first stage.

        The forward pass is recomputed unless it is cached.

        Args:
          x: The input of the forward pass.
          grad_y: The (B, T, C) gradient of the loss with respect to the output.
          count: Accumulate the parameters' gradient. If NonFiniteError is raised, nothing was accumulated.
          key: The key that was passed to `forward`.
        """
        kept = self.kept.take(key, x.to(self.device)) if key is not None else None
        if kept is None:
            x = self._as_leaf(x)
            y = self._activations(x)
        else:
            x, y = kept
        return self._differentiate(y, grad_y.to(self.device), x, count=count)

    def loss(self, x: Tensor, targets: Tensor, *, count: bool) -> LossResult:
        """Run the last stage's forward pass, loss and backward pass in one call. Raises NonFiniteError.

        It differentiates the sum of the microbatches' mean losses, so one call with two microbatches equals two calls.
        """
        x = self._as_leaf(x)
        losses = self._losses(x, targets)  # (m,)
        grad_x = self._differentiate(losses, torch.ones_like(losses), x, count=count)
        return LossResult(tuple(losses.tolist()), grad_x)

    @torch.no_grad()
    def evaluate(self, x: Tensor, targets: Tensor) -> tuple[float, ...]:
        """Return the mean loss of each microbatch in nats per token, counting nothing. Raises NonFiniteError."""
        losses = self._losses(x.to(self.device), targets)
        require_finite(losses)
        return tuple(losses.tolist())

    def visit_gradient(
        self, x: Tensor, other: Tensor, visit: Callable[[Tensor, int], None]
    ) -> None:
        """Compute the parameters' gradient without counting it or holding all of it. Raises NonFiniteError.

        Args:
          other: The targets at the last stage, else the gradient of the output.
          visit: Called with each parameter's flat gradient and its position in the vector.
        """

        def take(start: int, weight: Tensor) -> None:
            gradient = weight.grad
            weight.grad = None
            assert gradient is not None
            visit(gradient.reshape(-1), start)

        x = self._as_leaf(x)
        y = self._losses(x, other) if self.is_last else self._activations(x)
        grad_y = torch.ones_like(y) if self.is_last else other.to(self.device)
        with ExitStack() as hooks:
            for piece, weight in zip(self.layout.pieces, self.weights, strict=True):
                hook = partial(take, piece.start)
                hooks.enter_context(weight.register_post_accumulate_grad_hook(hook))  # type: ignore[no-untyped-call]
            torch.autograd.backward(y, grad_y, inputs=self.weights)

    def _in_parts(self, compute: Callable[..., Tensor], *inputs: Tensor) -> Tensor:
        """Compute in parts of at most `_rows_max` sequences.

        Each part is recomputed within a single backward pass, so counting stays all or nothing.
        """
        if self._rows_max is None:
            return compute(*inputs)
        parts = zip(*(torch.split(each, self._rows_max) for each in inputs), strict=True)
        recomputed = partial(checkpoint, compute, use_reentrant=False, preserve_rng_state=False)
        return torch.cat([recomputed(*part) for part in parts])

    def _precision(self) -> AbstractContextManager[object]:
        """The same with and without a gradient, so that a repeated call gives the same result."""
        if self.cpu_bfloat16:
            return torch.autocast("cpu", torch.bfloat16)
        return precision(self.device)

    def _activations(self, x: Tensor) -> Tensor:
        with self._precision():
            y = self._in_parts(self._objective.forward, x)
        return y.to(self.flat.dtype)

    def _cached_activations(self, x: Tensor) -> Tensor:
        """A GPU recomputes more layers as its cache fills, so that later calls find room too."""
        budget = self.module.activation_budget
        if budget and self.device.type != "cpu":
            left = max(0, self.kept.spare_bytes - self.kept.used_bytes)
            self.module.activation_budget = int(_PASS_SHARE * left)
        try:
            return self._activations(x)
        finally:
            self.module.activation_budget = budget

    def _losses(self, x: Tensor, targets: Tensor) -> Tensor:
        with self._precision():
            per_sequence = self._in_parts(
                self._objective.losses, x, targets.to(self.device)
            )  # (B,)
        losses = per_sequence.view(self._microbatches(x), -1).mean(dim=1)  # (m,)
        largest = float(losses.detach().abs().max())
        if (
            not largest <= LOSS_MAX
        ):  # also catches NaN. A record cannot hold a larger loss, and training has diverged by then
            raise NonFiniteError(f"the loss is {largest:.3g}")
        return losses

    def _microbatches(self, x: Tensor) -> int:
        microbatches = microbatches_of(self.run, x.size(0))
        if not microbatches:
            raise LocalProtocolError(
                f"{x.size(0)} sequences are not a whole number of microbatches"
            )
        return microbatches

    def _as_leaf(self, x: Tensor) -> Tensor:
        x = x.detach().to(self.device)
        return x if self.is_first else x.requires_grad_()

    def _differentiate(self, y: Tensor, grad_y: Tensor, x: Tensor, *, count: bool) -> Tensor | None:
        """Return the gradient for `x`, and count the parameters' gradient if `count` is set and it is finite."""
        microbatches = self._microbatches(x)
        inputs = [] if self.is_first else [x]
        passed_on = self.differentiate(y, grad_y, inputs, count=microbatches if count else 0)
        return passed_on[0] if passed_on else None

    def accumulate(self, gradients: Sequence[Tensor]) -> None:
        if pipeline_of(self.run).audits:
            pairs = zip(self.layout.pieces, gradients, strict=True)
            self.sample = joined_sample({piece.name: sample_of(each) for piece, each in pairs})
        super().accumulate(gradients)

    def _changed(self) -> None:
        super()._changed()
        self.kept.clear()

    # --- the step ----------------------------------------------------------------------------------------------

    def apply_step(self, mean_gradient: Tensor, *, clip_scale: float, step: int) -> None:
        """Apply the optimizer step, and reset the accumulated gradient.

        Args:
          mean_gradient: The (n,) mean over the step's microbatches, bit-identical at every replica.
          clip_scale: The factor from clipping by the global norm across stages, at most 1.
          step: Must equal `version`, which is then incremented.
        """
        if step != self.version:
            raise LocalProtocolError(f"step {step} cannot follow version {self.version}")
        pipeline = pipeline_of(self.run)
        rate = learning_rate(pipeline.optimizer, step=step, steps=pipeline.steps, cos=exact_cos)
        self.apply(mean_gradient if clip_scale == 1.0 else mean_gradient * clip_scale, rate=rate)
