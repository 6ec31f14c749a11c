"""Score a run's final model on as many rows as fit in a small share of the run's time."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

from murmura.protocols.answers import Answers, Score
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.answers.asking import batches_of
from murmura.swarm.answers.questions import Question, conversations, questions_in, shuffled
from murmura.swarm.data.corpus.split import Corpus
from murmura.swarm.planning.watching import OWN_ROWS_SHARE, SCORE_PART_S_MAX

if TYPE_CHECKING:
    from tokenizers import Tokenizer

Ask: TypeAlias = Callable[[Sequence[Question], float], list[str] | None]
"""Answers some questions, or returns None if it cannot by a deadline in `time.monotonic`."""

SECONDS_MIN = 2.0
_ROWS_MAX: Final = 100
"""Maximum rows per split."""
_FIRST_ROWS: Final = 2
_MARGIN: Final = 0.8
"""Fraction of the remaining time to plan for, so that the next rows are likely to finish."""


def deadline_after(training_s: float) -> float:
    """Return the `time.monotonic` at which scoring ends, if it starts now."""
    return time.monotonic() + min(SCORE_PART_S_MAX, max(SECONDS_MIN, OWN_ROWS_SHARE * training_s))


def next_count(rows: int, began_s: float, deadline_s: float) -> int:
    """Return how many rows to ask next, after these have just been answered."""
    now_s = time.monotonic()
    fitting = _MARGIN * (deadline_s - now_s) * rows / max(1e-6, now_s - began_s)
    return int(min(8 * rows, fitting))


def sampled_answers(
    corpus: Corpus,
    tokenizer: Tokenizer,
    chat: ChatFormat,
    ask: Ask,
    *,
    step: int,
    deadline_s: float,
) -> Answers | None:
    """Ask taught and held-out rows alternately. Return None if there is time for none."""
    splits = [shuffled(conversations(split)) for split in (corpus.training, corpus.validation)]
    columns = [
        [(index, question) for question in questions_in(corpus, rows[:_ROWS_MAX], tokenizer, chat)]
        for index, rows in enumerate(splits)
    ]
    waiting = [row for rows in itertools.zip_longest(*columns) for row in rows if row]
    asked = Counter[int]()
    verdicts = Counter[tuple[int, str]]()
    count = _FIRST_ROWS
    while waiting and count > 0 and (began_s := time.monotonic()) < deadline_s:
        chosen = waiting[:count]
        waiting = waiting[count:]
        answers = _ask_all(ask, [question for _, question in chosen], deadline_s)
        if answers is None:  # keeping the rows that did finish would favour short answers
            break
        for split, question in chosen:
            asked[split] += 1
            verdicts[split, question.judge(answers[question.start])] += 1
        count = next_count(len(chosen), began_s, deadline_s)
    taught, held_out = (
        Score(asked[index], verdicts[index, "right"], len(rows), verdicts[index, "undecided"])
        if asked[index]
        else None
        for index, rows in enumerate(splits)
    )
    return Answers(step, taught, held_out) if asked else None


def _ask_all(ask: Ask, questions: Sequence[Question], deadline_s: float) -> dict[int, str] | None:
    found: dict[int, str] = {}
    for batch in batches_of(questions):
        if (answers := ask(batch, deadline_s)) is None:
            return None
        found.update(zip((question.start for question in batch), answers, strict=True))
    return found
