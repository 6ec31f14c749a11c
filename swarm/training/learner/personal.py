"""Adapt a shared model to one member's data, with early stopping on its validation loss."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.learning.validation import Validation
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.opening import open_rows
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.training.answers.questions import shuffled
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import TextTask

_RATE_SCALES: Final = (0.1, 0.03)
"""Multiples of the run's peak learning rate. Each continues from the best model so far."""
_PATIENCE: Final = 3
_EVALUATIONS_PER_PASS: Final = 4
_INTERVAL_MAX: Final = 100
_EVALUATED_MAX: Final = 128


@dataclass(frozen=True, slots=True)
class Personal:
    parameters: Mapping[str, Tensor]
    shared_loss: float
    best: Validation
    """At step 0 if nothing improved on the shared model."""


def personalize(
    run: RunSpec,
    shared: Mapping[str, Tensor],
    folder: Path,
    *,
    device: str = "cpu",
    spare_bytes: int | None = None,
    evaluated: Callable[[Validation], None] = lambda validation: None,
) -> Personal:
    """Train on the member's own data, at most as much as the run does. Raises DataError.

    Args:
      folder: the run's directory, which has the member's validation split.
    """
    task = open_validation_task(run, folder)
    quota = task.quota
    batch = run.training.batch
    assert quota is not None
    batches = task.batches(0, salt=b"")
    learner = Learner(run, task, batches, seed=run.seed, device=device, spare_bytes=spare_bytes)
    views = learner.layout.views
    with torch.no_grad():
        for name, view in views(learner.flat).items():
            spool.copy_into(view, shared[name])
    initial = best = Validation(0, learner.evaluate().loss)
    evaluated(initial)
    parameters = spool.clone(learner.flat, folder)
    step = 0
    interval = min(_INTERVAL_MAX, max(1, quota.sequences // (batch * _EVALUATIONS_PER_PASS)))
    for scale in _RATE_SCALES:
        learner.replace_parameters(parameters)
        failures = 0
        while failures < _PATIENCE and step * batch < quota.samples:
            for _ in range(interval):
                positions = range(step * batch, (step + 1) * batch)
                learner.train_samples(positions, progress=run.optimizer.warmup_steps, scale=scale)
                step += 1
            result = Validation(step, learner.evaluate().loss)
            evaluated(result)
            failures += 1
            if result.loss < best.loss:
                best = result
                parameters = spool.clone(learner.flat, folder)
                failures = 0
    return Personal(spool.SpooledTensors(views(parameters)), initial.loss, best)


def open_validation_task(run: RunSpec, folder: Path) -> TextTask:
    """Open the member's data, for a steadier loss than the run's evaluations. Raises DataError."""
    corpus = open_rows(run, kept_in=folder)
    if run.teaches_facts:  # only the loss on the taught rows shows whether they are learned
        corpus = replace(corpus, validation=shuffled(corpus.training))
    validation = replace(corpus, training=corpus.validation)
    samples = max(1, min(_EVALUATED_MAX, validation.pass_samples(run.model.context)))
    return TextTask(
        replace(run, training=replace(run.training, evaluation_samples=samples, teach="skill")),
        corpus,
    )
