"""Fit a learner's batches in memory: by estimate and measurement, or by retrying with less."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Final, TypeVar

from murmura.protocols.run import RunSpec
from murmura.protocols.run.model import Transformer
from murmura.swarm.inputs.data.sequences import PADDING
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.inputs.models.footprint import microbatch_tokens
from murmura.swarm.inputs.models.residency import Residency
from murmura.swarm.runtime.hosting.device import PeakMeter, has_own_memory, release_cache
from murmura.swarm.runtime.hosting.memory import Shortage, is_device_full
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.hosting.progress import advance, check_interrupt
from murmura.swarm.training.learner.batch import Batch, ExampleBatch
from murmura.swarm.training.learner.gpu_budget import GpuBudget

log = logging.getLogger(__name__)

Result = TypeVar("Result")

_WAITS_S: Final = (0.0, 0.5, 1.0, 2.0)
"""Before further attempts with the least memory. Longer waits would hold up the other members."""


def _gpu_budget(run: RunSpec, model: Transformer, module: object, *, is_mixed: bool) -> GpuBudget:
    """Each pass of a frozen mixture widens all its experts, as each of a streamed model uses the bus."""
    streamed = module.streamed_layers if isinstance(module, StageModule) else 0
    if not (streamed or (model.mixture and model.lora)):
        return GpuBudget(model, is_mixed=is_mixed, is_lean=run.has_lean_experts)
    fastest = partial(Residency.of_whole(run, model, is_mixed=is_mixed).microbatch_tokens, streamed)
    return GpuBudget(model, is_mixed=is_mixed, fastest_tokens=fastest)


class Microbatches:
    """Smaller microbatches come first. Activations are recomputed only if very few tokens would fit.

    A GPU's free memory is measured again from time to time, because other programs share it.

    Args:
      samples_max: the task's own limit, which applies when the free memory is unknown.
      spare_bytes: host memory for activations.
      is_mixed: a GPU trains in mixed precision.
    """

    def __init__(
        self,
        run: RunSpec,
        hosted: HostedModule,
        samples_max: int | None,
        spare_bytes: int | None,
        *,
        is_mixed: bool = False,
    ) -> None:
        self._hosted = hosted
        self._model = run.model.transformer
        self._task_samples_max = samples_max
        self._spare_bytes = spare_bytes
        self._samples_max: int | None = None
        self._tokens_max: int | None = None
        self._last_samples = 1
        self._largest_tokens = 0
        self._gpu = None
        if self._model and has_own_memory(hosted.device):
            self._gpu = _gpu_budget(run, self._model, hosted.module, is_mixed=is_mixed)
        self._shortage = Shortage()
        self.activation_budget = spare_bytes
        self._plan()
        if (budget := self.activation_budget) is not None and self._model:
            log.info(
                "activations: budget_mb=%d microbatch_tokens=%d", budget >> 20, self._tokens_max
            )

    def split(self, batch: Batch) -> Iterator[Batch]:
        size = self._samples_max
        is_packed = self._is_packed(batch)
        if self._tokens_max is not None and isinstance(batch, ExampleBatch):
            batch = replace(batch, tokens_max=self._tokens_max, is_packed=is_packed)
        elif self._tokens_max is not None:
            size = size or max(1, self._tokens_max // batch.x.size(1))
        for part in batch.parts(size):
            self._last_samples = len(part.x)
            tokens = int((part.x != PADDING).sum()) if is_packed else part.x.numel()
            self._largest_tokens = max(self._largest_tokens, tokens)
            yield part

    @contextmanager
    def measuring(self) -> Iterator[None]:
        """Adjust the size to a GPU's peak in this block, which computes a batch's gradient."""
        if self._gpu is None or self._shortage.is_limiting:
            yield
            return
        self._largest_tokens = 0
        accumulator_bytes = self._hosted.unallocated_bytes
        meter = PeakMeter(self._hosted.device)
        yield
        self._gpu.observe(self._largest_tokens, meter.growth_bytes() - accumulator_bytes)
        self._follow(self._gpu)

    def retrying(self, work: Callable[[], Result]) -> Result:
        """Call `work`, which uses `split`, until it fits. Raises the device's error if it never does."""
        is_shared = self._hosted.device.type != "cpu"
        if is_shared and self._shortage.may_be_over():
            self._plan()
        waits_s = iter(_WAITS_S if is_shared else ())
        while True:
            try:
                return work()
            except RuntimeError as error:
                if not is_device_full(error):
                    raise
                self._shortage.occurred()
                if (wait_s := 0.0 if self._use_less() else next(waits_s, None)) is None:
                    raise
            release_cache(self._hosted.device)
            time.sleep(wait_s)
            advance()
            check_interrupt()

    def _plan(self) -> None:
        hosted = self._hosted
        if self._gpu is not None:
            self._gpu.free_bytes = hosted.free_bytes()
            self._samples_max = None
            self._follow(self._gpu)
            return
        on_cpu = hosted.device.type == "cpu"
        budget = self._spare_bytes if on_cpu else hosted.free_bytes() // 2
        self._set_budget(budget)
        self._samples_max = self._task_samples_max
        if budget is not None and self._model:
            self._samples_max = None
            self._tokens_max = microbatch_tokens(self._model, budget, on_cpu=on_cpu)

    def _follow(self, gpu: GpuBudget) -> None:
        self._set_budget(gpu.budget)
        self._tokens_max = gpu.tokens_max

    def _is_packed(self, batch: Batch) -> bool:
        """A CPU counts padding even then, because larger microbatches are no faster there."""
        module = self._hosted.module
        may_pack = self._gpu is not None and isinstance(batch, ExampleBatch)
        return may_pack and isinstance(module, StageModule) and module.packs_rows(batch.x.size(1))

    def _set_budget(self, budget: int | None) -> None:
        self.activation_budget = budget
        if isinstance(module := self._hosted.module, StageModule):
            module.activation_budget = budget

    def _use_less(self) -> bool:
        module = self._hosted.module
        device = self._hosted.device
        if self._last_samples > 1:
            self._samples_max = self._last_samples = self._last_samples // 2
            log.warning("out of memory: samples_at_once=%d device=%s", self._samples_max, device)
        elif isinstance(module, StageModule) and module.activation_budget != 0:
            self._set_budget(0)
            log.warning("out of memory, recomputing activations: device=%s", device)
        else:
            return False
        return True
