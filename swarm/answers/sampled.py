"""Score a run's final model on as many rows as fit in a small share of the run's time."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final, TypeAlias

from murmura.protocols.answers import Answers, Score
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.answers.asking import BATCH_ROWS, Replies, batches_of
from murmura.swarm.answers.questions import Question, conversations, questions_in, shuffled
from murmura.swarm.data.corpus.split import Corpus
from murmura.swarm.planning.watching import OWN_ROWS_SHARE, SCORE_PART_S_MAX

if TYPE_CHECKING:
    from tokenizers import Tokenizer

Ask: TypeAlias = Callable[[Sequence[Question], float], Replies | None]
"""Answers questions until a deadline in `time.monotonic`. None means that none has ended."""

SECONDS_MIN = 2.0
_ROWS_MAX: Final = 100
"""Maximum rows per split."""
_FIRST_ROWS: Final = 2
_FIRST_ROW_S: Final = 4.0
"""Of the budget, for each first row. Their prompts are wasted if the answers prove too slow."""
_PROMPT_TOKENS: Final = 5
"""Of all first rows, for each token of an answer. On a CPU, they add a fifth to its time."""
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
    batch_rows: int = BATCH_ROWS,
) -> Answers | None:
    """Ask held-out rows first, and then both splits alternately. None if no answer ends in time."""
    splits = [shuffled(conversations(split)) for split in (corpus.training, corpus.validation)]
    seen, unseen = (
        [(index, question) for question in questions_in(corpus, rows[:_ROWS_MAX], tokenizer, chat)]
        for index, rows in enumerate(splits)
    )
    count = min(batch_rows, _first_count([question for _, question in seen + unseen], deadline_s))
    waiting = unseen[: count - 1]
    waiting += [
        row for rows in itertools.zip_longest(seen, unseen[count - 1 :]) for row in rows if row
    ]
    asked = Counter[int]()
    verdicts = Counter[tuple[int, str]]()
    while waiting and count > 0 and (began_s := time.monotonic()) < deadline_s:
        chosen = waiting[:count]
        waiting = waiting[count:]
        answers = _ask_all(ask, [question for _, question in chosen], deadline_s, batch_rows)
        is_cut_off = len(answers) < len(chosen)
        # Counting only the rows that have ended would favour short answers.
        if not is_cut_off or (answers and not asked):
            for split, question in chosen:
                answer = answers.get(question.start)
                asked[split] += 1
                verdicts[split, "undecided" if answer is None else question.judge(answer)] += 1
        if is_cut_off:
            break
        count = next_count(len(chosen), began_s, deadline_s)
    taught, held_out = (
        Score(asked[index], verdicts[index, "right"], len(rows), verdicts[index, "undecided"])
        if asked[index]
        else None
        for index, rows in enumerate(splits)
    )
    return Answers(step, taught, held_out) if asked else None


def _first_count(questions: Sequence[Question], deadline_s: float) -> int:
    """Long answers may leave time for only one batch, in which further rows cost little."""
    prompts = sum(len(question.prompt) for question in questions)
    cheap = _PROMPT_TOKENS * sum(q.expected_tokens for q in questions) / max(1, prompts)
    return int(max(_FIRST_ROWS, min(cheap, (deadline_s - time.monotonic()) / _FIRST_ROW_S)))


def _ask_all(
    ask: Ask, questions: Sequence[Question], deadline_s: float, rows: int
) -> dict[int, str]:
    """Return the answers that have ended, by `Question.start`."""
    found: dict[int, str] = {}
    for batch in batches_of(questions, rows):
        replies = ask(batch, deadline_s) or [None] * len(batch)
        found |= {q.start: text for q, text in zip(batch, replies, strict=True) if text is not None}
        if None in replies:
            break
    return found
