"""Recovery from divergence in modes whose members have their own models, and so cannot be rewound."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Final

import torch

from murmura.protocols.learning.loss_limits import HIGH_MARGIN, Level
from murmura.protocols.run import RunSpec
from murmura.protocols.run.judging import loss_limits
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.best import BestStore
from murmura.swarm.runtime.state.best_files import WHOLE_MODEL, BestPart
from murmura.swarm.runtime.state.checkpoint import CheckpointRefusedError
from murmura.swarm.training.learner.learner import Learner

log = logging.getLogger(__name__)

_BATCHES: Final = 3


def may_recover(run: RunSpec, store: BestStore) -> bool:
    """Only an amendment can change the learning rate, and it clears the stored verdict."""
    return run.amendment is not None and store.history.diverged_at is None


def probe_losses(learner: Learner) -> list[float]:
    """Return the losses of a few fixed batches. On the compute thread."""
    return [learner.score(learner.flat, learner.batches(index)) for index in range(_BATCHES)]


def recover(
    run: RunSpec,
    learner: Learner,
    store: BestStore,
    baseline: Sequence[float],
    value_max: float = math.inf,
) -> None:
    """Replace a resumed model if it has diverged. On the compute thread.

    Args:
      baseline: the `probe_losses` of the initial model.
      value_max: members reject a model with a parameter of larger magnitude, whatever its loss.
    """
    limits = loss_limits(run, store.history)
    if _exceeds(learner.flat, value_max) or all(
        loss > initial + HIGH_MARGIN or limits.level(loss) is Level.RUINED
        for loss, initial in zip(probe_losses(learner), baseline, strict=True)
    ):
        _return_to_best(learner, store, value_max)


def _exceeds(values: torch.Tensor, value_max: float) -> bool:
    return value_max < math.inf and bool(values.max() > value_max or values.min() < -value_max)


@torch.no_grad()
def _return_to_best(learner: Learner, store: BestStore, value_max: float) -> None:
    """Without a usable best model, training starts again."""
    learner.replace_parameters(None)
    learner.trained = 0
    if (best := store.history.best) is not None:
        try:
            parameters = store.load(BestPart(WHOLE_MODEL, best))
        except CheckpointRefusedError as error:
            log.warning("the best model cannot be loaded: %s", error)
        else:
            views = learner.layout.views(learner.flat)
            if not any(_exceeds(parameters[name], value_max) for name in views):
                for name, view in views.items():
                    spool.copy_into(view, parameters[name])
                learner.trained = best.step
    store.rewind(learner.trained)
    log.warning("the model had diverged: continuing from step %d", learner.trained)
