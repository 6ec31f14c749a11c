"""Score a model on preference pairs: how often is the chosen answer the likelier one?"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Final, TypeAlias

import numpy as np

from murmura.protocols.learning.answers import Answers, PairScore
from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.swarm.inputs.data.corpus.split import Corpus, Pair
from murmura.swarm.training.answers.questions import shuffled
from murmura.swarm.training.answers.subject import Read

AnswerLoss: TypeAlias = Callable[[list[int]], float]
"""Returns the summed loss of a conversation's learned tokens."""

_PAIRS_MAX: Final = 100
_ROUNDING: Final = 1e-3
"""A smaller change of a lead, in nats, is no improvement."""


def lead_of(pair: Pair, loss: AnswerLoss) -> float:
    """Return the log probability of the chosen answer, minus that of the rejected one."""
    return loss(pair.rejected) - loss(pair.chosen)


def leads_of(pairs: Sequence[Pair], read: Read) -> list[float]:
    """Like `lead_of`. The answers of a pair are read together, since they share their prompt."""
    return [rejected.nats - chosen.nats for chosen, rejected in map(read, pairs)]


def preference_losses(beta: float, before: Sequence[float], after: Sequence[float]) -> list[float]:
    """Return each pair's DPO loss, given its leads."""
    return list(map(float, np.logaddexp(0, beta * np.subtract(before, after))))


def wins(leads: Sequence[float]) -> int:
    return sum(lead > 0 for lead in leads)


def improvements(before: Sequence[float], after: Sequence[float]) -> int:
    """Count the pairs that tuning has moved towards the chosen answer: DPO's reward accuracy."""
    return sum(new - old > _ROUNDING for old, new in zip(before, after, strict=True))


def sampled_pairs(
    corpus: Corpus, *, before: Read, after: Read, step: int, deadline_s: float
) -> Answers | None:
    """Compare `ROWS_MIN` held-out pairs, and more until the deadline. None if the run has none."""
    old = []
    new = []
    for pair in map(corpus.read_pair, shuffled(corpus.validation)[:_PAIRS_MAX]):
        old += leads_of([pair], before)
        new += leads_of([pair], after)
        if len(new) >= ROWS_MIN and time.monotonic() >= deadline_s:
            break
    score = PairScore(
        asked=len(new),
        rows=len(corpus.validation),
        won_before=wins(old),
        won=wins(new),
        improved=improvements(old, new),
    )
    return Answers(step, pairs=score) if new else None
