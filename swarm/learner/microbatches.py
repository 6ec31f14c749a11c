"""Fit a learner's batches in memory: by estimate at first, then by retrying with less."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TypeVar

import torch

from murmura.protocols.run import RunSpec
from murmura.swarm.hosting.device import free_bytes, release_cache
from murmura.swarm.hosting.module import HostedModule
from murmura.swarm.learner.batch import Batch, ExampleBatch
from murmura.swarm.models.contract import StageModule
from murmura.swarm.models.footprint import microbatch_tokens

log = logging.getLogger(__name__)

Result = TypeVar("Result")


class Microbatches:
    """Smaller microbatches come first. Activations are recomputed only if one sequence is too large.

    Args:
      samples_max: the task's own limit, which applies when the free memory is unknown.
      spare_bytes: host memory for activations.
    """

    def __init__(
        self, run: RunSpec, hosted: HostedModule, samples_max: int | None, spare_bytes: int | None
    ) -> None:
        self._hosted = hosted
        self._samples_max = samples_max
        self._tokens_max: int | None = None
        self._last_samples = 1
        on_cpu = hosted.device.type == "cpu"
        budget = spare_bytes
        if not on_cpu:  # half of what the gradient leaves, because memory fragments
            budget = max(0, free_bytes(hosted.device) - hosted.flat.nbytes) // 2
        if isinstance(hosted.module, StageModule):
            hosted.module.activation_budget = budget
        if budget is not None and (model := run.model.transformer):
            self._samples_max = None
            self._tokens_max = microbatch_tokens(model, budget, on_cpu=on_cpu)
            log.info(
                "activations: budget_mb=%d microbatch_tokens=%d", budget >> 20, self._tokens_max
            )

    def split(self, batch: Batch) -> Iterator[Batch]:
        size = self._samples_max
        if self._tokens_max is not None and isinstance(batch, ExampleBatch):
            batch = replace(batch, tokens_max=self._tokens_max)
        elif self._tokens_max is not None:
            size = size or max(1, self._tokens_max // batch.x.size(1))
        for part in batch.parts(size):
            self._last_samples = len(part.x)
            yield part

    def retrying(self, work: Callable[[], Result]) -> Result:
        """Call `work`, which uses `split`, until it fits. Raises torch.OutOfMemoryError."""
        while True:
            try:
                return work()
            except torch.OutOfMemoryError:
                if not self._use_less():
                    raise
            release_cache(self._hosted.device)

    def _use_less(self) -> bool:
        module = self._hosted.module
        device = self._hosted.device
        if self._last_samples > 1:
            self._samples_max = self._last_samples = self._last_samples // 2
            log.warning("out of memory: samples_at_once=%d device=%s", self._samples_max, device)
        elif isinstance(module, StageModule) and module.activation_budget != 0:
            module.activation_budget = 0
            log.warning("out of memory, recomputing activations: device=%s", device)
        else:
            return False
        return True
