"""The training task of a moe run: text, a transformer with remote experts and a load-balancing loss."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from torch import Tensor, nn

from murmura.moe.calls.errors import TooFewExpertsError
from murmura.moe.calls.network import ExpertNetwork, Overflows, RemoteExperts
from murmura.moe.trunk.layer import LayerStats
from murmura.moe.trunk.model import auxiliary_loss, build_remote, mixtures
from murmura.protocols.moe.settings import MoeSpec
from murmura.protocols.run import ByteTransformerSpec, RunSpec
from murmura.swarm.inputs.data.sequences import RunText
from murmura.swarm.runtime.hosting.progress import check_interrupt
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.sample import Sample
from murmura.swarm.training.learner.task import Batch, TextTask

log = logging.getLogger(__name__)

PATIENCE_S: Final = 60.0
"""How long a step that finds too few experts is retried. Experts are adopted within seconds."""
_PAUSE_S: Final = 0.25


class MoeTask(TextTask):
    """Use on the training thread.

    Args:
      failed: Called before retrying a step that found too few experts.
      overflows: The network's counters. If overflows leave too few experts, the loss is NaN.
    """

    def __init__(
        self,
        run: RunSpec,
        text: RunText | None,
        network: ExpertNetwork,
        *,
        failed: Callable[[TooFewExpertsError], None] = lambda error: None,
        overflows: Overflows | None = None,
    ) -> None:
        super().__init__(run, text)
        self._model = run.model.require(ByteTransformerSpec)
        self._moe = run.settings(MoeSpec)
        self._network = network
        self._failed = failed
        self._overflows = overflows or Overflows()

    def build(self, seed: int) -> nn.Module:
        return build_remote(self._model, self._moe, seed, self._network)

    def write(self, module: nn.Module) -> Sample | None:
        """Generate no sample: each character would call all the remote experts."""
        return None

    def loss(self, module: nn.Module, batch: Batch) -> Tensor:
        """Return the scalar mean loss, plus router losses in training. Raises TooFewExpertsError."""
        give_up_s = time.monotonic() + PATIENCE_S
        before = replace(self._overflows)
        while True:
            try:
                loss = super().loss(module, batch)
            except TooFewExpertsError as error:
                self._failed(error)
                is_late = time.monotonic() > give_up_s
                if self._overflows.seen > before.seen or (is_late and self._overflows != before):
                    return next(module.parameters()).sum() * math.nan
                if is_late:
                    raise
                log.warning("retrying the step: reason=%s", error)
                check_interrupt()
                time.sleep(_PAUSE_S)
                continue
            return loss + auxiliary_loss(module, self._moe) if module.training else loss


class ByteTrainer:
    """Implements `moe.trunk.training.Trainer`."""

    def __init__(self, run: RunSpec, network: RemoteExperts) -> None:
        self._run = run
        self._network = network
        self.layers: Sequence[LayerStats] = ()
        self.steps_failed = 0
        self.waiting_for = ""

    def build_learner(self, text: RunText | None, *, salt: bytes, device: str) -> Learner:
        run = self._run
        network = self._network
        task = MoeTask(run, text, network, failed=self._step_failed, overflows=network.overflows)
        learner = Learner(run, task, task.batches(0, salt=salt), seed=run.seed, device=device)
        self.layers = [mixture.stats for mixture in mixtures(learner.hosted.module)]
        return learner

    def leave(self) -> None:
        """A step in flight continues with the experts that remain."""

    def _step_failed(self, error: TooFewExpertsError) -> None:
        self.steps_failed += 1
