"""Measure stored experts on this member's validation data. Loads torch."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from murmura.swarm.inputs.data.corpus.split import Corpus, as_corpus
from murmura.swarm.inputs.inference.model import RequestError
from murmura.swarm.results.expert_library.expert import BASE, Expert
from murmura.swarm.results.expert_library.library import Library
from murmura.swarm.results.export.result import ResultError
from murmura.swarm.routed.stored import StoredExperts
from murmura.swarm.runtime.hosting.memory import is_out_of_memory
from murmura.swarm.training.answers.questions import questions_in, shuffled
from murmura.swarm.training.learner.personal import open_validation_task
from murmura.swarm.training.learner.task import TextTask

_ROUTED_MAX: Final = 64


def score_experts(stored: StoredExperts, device: str) -> dict[str, dict[str, float | None]]:
    """Return each expert's loss on this member's validation data, and its share of those rows."""
    with explained("cannot score the experts"):
        stored.check_base()
        task = open_validation_task(stored.run, stored.folder)
        library = stored.library(device)
        routed = Counter(_routes(library, as_corpus(task.text)))
        loss = loss_of(library, task)
        losses = {expert.name: loss(expert) for expert in (*library.experts(), BASE)}
    return {
        name: {
            "loss": round(value, 4) if math.isfinite(value) else None,
            "routed": round(routed[name] / max(1, routed.total()), 4),
        }
        for name, value in losses.items()
    }


def _routes(library: Library, corpus: Corpus) -> Iterator[str]:
    rows = shuffled(corpus.validation)[:_ROUTED_MAX]
    model = library.model
    for passage in rows[rows["is_text"]]:
        yield library.choose_for_passage(corpus.read(passage)).name
    if model.chat is not None:
        for question in questions_in(corpus, rows[~rows["is_text"]], model.tokenizer, model.chat):
            yield library.choose_for_question(question).name


def loss_of(library: Library, task: TextTask) -> Callable[[Expert], float]:
    def loss(expert: Expert) -> float:
        with library.using(expert):
            try:
                return task.evaluate(library.model.module).loss
            finally:
                library.model.module.eval()

    return loss


@contextmanager
def explained(failure: str) -> Iterator[None]:
    """Turn a failure to compute with experts into a ResultError."""
    try:
        yield
    except RequestError as error:
        raise ResultError(str(error)) from error
    except (MemoryError, RuntimeError) as error:
        if not is_out_of_memory(error):
            raise
        raise ResultError(f"{failure}: there is not enough memory") from error
