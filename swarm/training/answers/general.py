"""General-knowledge questions, which show what tuning has cost.

`general.json` is model-written, and none of its questions is rehearsed. An untuned model answers in
its own words and at length, so these are not judged like a dataset's rows: a reply only has to
mention an expected word early.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Final

from murmura.protocols.learning.answers import GeneralScore
from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.protocols.run import RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.chat.render import render_prompt
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.inputs.data.corpus.system import usual_system
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.inference.replies import may_reason
from murmura.swarm.inputs.model_files.folder import has_weights
from murmura.swarm.runtime.planning.watching import SCORE_PART_S_MAX, score_share
from murmura.swarm.training.answers.asking import complete
from murmura.swarm.training.answers.matching import final_part
from murmura.swarm.training.answers.questions import Question
from murmura.swarm.training.answers.sampled import next_count
from murmura.swarm.training.answers.subject import Ask
from murmura.swarm.training.answers.words import contains, words_of

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_TOKENS: Final = 20
_REASONING_TOKENS: Final = 512
_FIRST_ROWS: Final = 3
"""Few enough for a short run, and their time shows how many more fit."""
_SECONDS_MIN: Final = 2.0
_GRACE_S: Final = 8.0
"""Questions that have begun may end this late, so that their time is not wasted."""


def expected_words() -> dict[str, list[str]]:
    """Return the accepted answers by question."""
    return dict(json.loads(files(__package__).joinpath("general.json").read_bytes()))


def general_questions(
    tokenizer: Tokenizer, chat: ChatFormat, context: int, corpus: Corpus | None = None
) -> list[Question]:
    """Return those that the format can ask, and that leave room for an answer.

    They have the usual system message of the corpus, since the model will be used with it.
    """
    usual = usual_system(corpus, tokenizer, chat) if corpus else ""
    system = [Message("system", usual)] if usual else []
    questions = []
    for index, (text, (expected, *others)) in enumerate(expected_words().items()):
        try:
            rendered = render_prompt(chat, [*system, Message("user", text)])
        except UnsupportedError:
            continue
        reasons = chat.thinking or not final_part(expected, rendered)
        reasons |= may_reason(rendered, lambda text: tokenizer.token_to_id(text) is not None)
        question = Question(
            tokenizer.encode(rendered, add_special_tokens=False).ids,
            expected,
            tokens_max=_REASONING_TOKENS if reasons else _TOKENS,
            start=index,
            prompt_text=rendered,
            text=text,
            alternatives=tuple(others),
        )
        if 0 < len(question.prompt) <= context - _TOKENS:
            questions.append(question)
    return questions


def is_known(question: Question, reply: str) -> bool:
    """Tell whether a reply has an expected word outside its reasoning."""
    words = words_of(final_part(reply, question.prompt_text))
    return any(contains(words, words_of(e)) for e in (question.expected, *question.alternatives))


def general_score(known: Sequence[tuple[bool, bool]]) -> GeneralScore:
    """Count what was known before and after tuning."""
    return GeneralScore(
        asked=len(known),
        known_before=sum(before for before, _ in known),
        known=sum(after for _, after in known),
        lost=known.count((True, False)),
    )


def has_base(run: RunSpec) -> bool:
    """Tell whether the run starts from pretrained weights."""
    return has_weights(Path(run.model.folder))


def seconds_for(run: RunSpec, training_s: float, spent_s: float = 0.0) -> float:
    """Return the time that a run may spend on these questions; 0 if it is too short.

    Args:
      spent_s: what the score of its own rows has taken.
    """
    score_s = score_share(run) * training_s
    if score_s < _SECONDS_MIN:
        return 0.0
    return min(SCORE_PART_S_MAX, max(_SECONDS_MIN, score_s - spent_s))


def sampled_general(
    questions: Sequence[Question],
    *,
    before: Ask,
    after: Ask,
    rows: int,
    seconds: float,
) -> GeneralScore | None:
    """Ask both models the same questions, up to `rows` at once. None if there is time for none.

    A drop that may be noise is followed up to `ROWS_MIN` questions, whatever the time.
    """
    deadline_s = time.monotonic() + seconds
    limit_s = deadline_s + _GRACE_S
    known: list[tuple[bool, bool]] = []
    count = _FIRST_ROWS
    while count > 0 and (chosen := questions[len(known) :][: min(count, rows)]):
        began_s = time.monotonic()
        old = complete(before(chosen, limit_s))
        if not (old and (new := complete(after(chosen, limit_s)))):
            break
        known += zip(map(is_known, chosen, old), map(is_known, chosen, new), strict=True)
        score = general_score(known)
        if len(known) >= rows and not score.known_before:  # nothing to lose
            break
        count = next_count(len(chosen), began_s, deadline_s)
        limit_s = deadline_s + _GRACE_S
        if score.known < score.known_before and not score.has_fallen and len(known) < ROWS_MIN:
            count = max(count, min(2 * len(known), ROWS_MIN - len(known)))
            limit_s = math.inf
    return general_score(known) if known else None
