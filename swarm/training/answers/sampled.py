"""Score a run's final model on the rows that a verdict needs, and on more while there is time."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

from murmura.protocols.learning.answers import AnswerKind, Answers, Score
from murmura.protocols.learning.evidence import ROWS_MIN, loss_change
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.shown import duration
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.runtime.planning.watching import OWN_ROWS_SHARE, SCORE_PART_S_MAX
from murmura.swarm.training.answers.asking import batches_of
from murmura.swarm.training.answers.marking import Mark, kind_of, marks_of
from murmura.swarm.training.answers.questions import Question, conversations, questions_in, shuffled
from murmura.swarm.training.answers.subject import Subject

if TYPE_CHECKING:
    from tokenizers import Tokenizer

log = logging.getLogger(__name__)

SECONDS_MIN = 2.0
_ROWS_MAX: Final = 100
"""Maximum rows per split."""
_MARGIN: Final = 0.8
"""Fraction of the remaining time to plan for, so that the next rows are likely to finish."""
_TOKEN_COST: Final = 0.5
"""The time to generate one token for a batch, relative to that of reading one whole row."""


def deadline_after(training_s: float) -> float:
    """Return the `time.monotonic` at which scoring ends, if it starts now."""
    return time.monotonic() + min(SCORE_PART_S_MAX, max(SECONDS_MIN, OWN_ROWS_SHARE * training_s))


def next_count(rows: int, began_s: float, deadline_s: float) -> int:
    """Return how many rows to ask next, after these have just been answered."""
    now_s = time.monotonic()
    fitting = _MARGIN * (deadline_s - now_s) * rows / max(1e-6, now_s - began_s)
    return int(min(8 * rows, fitting)) if rows else 0


def sampled_answers(
    corpus: Corpus,
    tokenizer: Tokenizer,
    chat: ChatFormat,
    *,
    before: Subject | None,
    after: Subject,
    are_facts: bool,
    step: int,
    deadline_s: float,
    long_answers_s: float = math.inf,
) -> Answers | None:
    """Ask both models `ROWS_MIN` rows of each split that matters, and more until the deadline.

    A skill's taught rows matter only if none is held out. Otherwise they get the time that is left.

    Args:
      long_answers_s: if generating a skill's long answers would take longer, their loss is the score.
    """
    taught, held_out = _samples(corpus, tokenizer, chat)
    kind = "checkable" if are_facts else kind_of(taught.questions + held_out.questions)
    required = [taught, held_out] if are_facts or not held_out.questions else [held_out]
    if kind == "checkable" and not are_facts:
        models = [after, before] if before else [after]
        needed_s = _generation_seconds(required[0].questions[:ROWS_MIN], models)
        if needed_s > long_answers_s:
            log.info(
                "scoring by the loss: generating the answers would take %s", duration(needed_s)
            )
            kind = "free-form"
    began_s = time.monotonic()
    asked = sum(sample.extend(ROWS_MIN, kind, before, after, math.inf) for sample in required)
    if not asked:
        return None
    for sample in (held_out, taught):
        while sample.waiting and (count := next_count(asked, began_s, deadline_s)) > 0:
            began_s = time.monotonic()
            asked = sample.extend(count, kind, before, after, deadline_s)
    return Answers(step, taught.score(kind), held_out.score(kind))


def has_right_answers(corpus: Corpus, tokenizer: Tokenizer, chat: ChatFormat) -> bool:
    """Tell whether the score of a skill will count right answers, and not only measure their loss."""
    questions = [q for sample in _samples(corpus, tokenizer, chat) for q in sample.questions]
    return bool(questions) and kind_of(questions) != "free-form"


def _samples(corpus: Corpus, tokenizer: Tokenizer, chat: ChatFormat) -> list[_Sample]:
    """Return the questions of the taught rows, and those of the held-out ones."""
    return [
        _Sample(len(rows), list(questions_in(corpus, rows[:_ROWS_MAX], tokenizer, chat)))
        for rows in map(shuffled, map(conversations, (corpus.training, corpus.validation)))
    ]


def _generation_seconds(questions: Sequence[Question], models: Sequence[Subject]) -> float:
    """Estimate the time of long answers from that of reading one row. Short ones count as none."""
    if 2 * sum(question.is_long for question in questions) <= len(questions):
        return 0.0
    began_s = time.monotonic()
    models[0].read([questions[0].row])
    token_s = _TOKEN_COST * (time.monotonic() - began_s)
    batches = (batch for model in models for batch in batches_of(questions, model.batch_rows))
    return token_s * sum(max(question.tokens_max for question in batch) for batch in batches)


@dataclass(slots=True)
class _Sample:
    """The questions of a split with `rows` rows, and the marks of the first ones."""

    rows: int
    questions: list[Question]
    old: list[Mark] = field(default_factory=list)
    new: list[Mark] = field(default_factory=list)

    @property
    def waiting(self) -> list[Question]:
        return self.questions[len(self.new) :]

    def extend(
        self,
        count: int,
        kind: AnswerKind,
        before: Subject | None,
        after: Subject,
        deadline_s: float,
    ) -> int:
        """Return how many more rows both models have answered."""
        chosen = self.waiting[:count]
        if not (chosen and (new := marks_of(after, chosen, kind, deadline_s))):
            return 0
        if (old := marks_of(before, chosen, kind, deadline_s) if before else []) is None:
            return 0
        self.old += old
        self.new += new
        return len(new)

    def score(self, kind: AnswerKind) -> Score | None:
        if not (asked := len(self.new)):
            return None
        verdicts = Counter(mark.verdict for mark in self.new)
        score = Score(asked, verdicts["right"], self.rows, verdicts["undecided"], kind=kind)
        if not self.old:
            return score
        tokens = sum(question.expected_tokens for question in self.questions[:asked])
        return replace(
            score,
            right_before=sum(mark.verdict == "right" for mark in self.old),
            loss=loss_change([m.nats for m in self.old], [m.nats for m in self.new], tokens),
        )
