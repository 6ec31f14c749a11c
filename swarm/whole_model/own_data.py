"""What a node does after it has read its own data."""

from __future__ import annotations

import logging
import math
from typing import Final

import trio

from murmura.swarm.inputs.data.corpus.own import record_validation
from murmura.swarm.inputs.data.corpus.split import as_corpus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.mode import RunContext
from murmura.swarm.training.learner.task import Task

log = logging.getLogger(__name__)

_FACT_PASSES_MIN: Final = 15


async def adopt_own_data(task: Task, context: RunContext) -> list[str]:
    """Drop losses that were measured on other data, and return the operator's report. Raises DataError."""
    corpus = as_corpus(task.text)
    quota = task.quota
    assert quota is not None
    report = [
        *corpus.report,
        f"{corpus.training['length'].sum():,} tokens for training and"
        f" {corpus.validation['length'].sum():,} for validation;"
        f" {quota.samples / quota.sequences:.3g} passes in the whole run",
    ]
    wanted = int(min(_FACT_PASSES_MIN, quota.passes_max) * quota.sequences)
    if context.run.teaches_facts and quota.samples < wanted:
        steps = math.ceil((wanted - quota.samples) / quota.training.batch)
        report.append(
            "That may be too few to learn your facts, because you have more data than the run was"
            f" made for: its owner can lengthen it with `murmura amend --steps +{steps}`"
        )
    try:
        has_changed = await trio.to_thread.run_sync(record_validation, corpus, context.folder)
    except OSError as error:
        raise DataError(f"cannot record the validation split: {error.strerror}") from error
    if has_changed:
        report.append("The validation data has changed, so the best model is reset")
        context.checkpoints.best.rewind(-1)
        await context.checkpoints.save_best()
    for line in report:
        log.info("own data: %s", line)
    return report
