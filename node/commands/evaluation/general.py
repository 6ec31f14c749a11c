"""The general-knowledge part of `murmura eval`. Loads torch."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from murmura.node.commands.evaluation.models import AnyModel
from murmura.node.commands.evaluation.scoring import Results, Selection
from murmura.protocols.schema import encode
from murmura.swarm.inputs.data.corpus.split import Corpus
from murmura.swarm.training.answers.general import general_questions, general_score, is_known


def select_general(
    model: AnyModel, *, limit: int, tokens_max: int, corpus: Corpus | None = None
) -> Selection:
    """Like `scoring.select`. It is empty for a model without a chat format."""
    if model.chat is None:
        return Selection([], 0, [], 0)
    questions = general_questions(model.tokenizer, model.chat, model.context, corpus)
    asked = [replace(q, tokens_max=tokens_max or q.tokens_max) for q in questions[: limit or None]]
    return Selection(asked, len(questions), [], 0)


def general_report(chosen: Selection, *, before: Results, after: Results) -> dict[str, Any]:
    rows: list[dict[str, Any]] = [
        {
            "question": question.text,
            "expected": question.expected,
            "answer": after.answers[question.start].strip(),
            "known": is_known(question, after.answers[question.start]),
            "answer_before": before.answers[question.start].strip(),
            "known_before": is_known(question, before.answers[question.start]),
        }
        for question in chosen.questions
    ]
    score = general_score([(row["known_before"], row["known"]) for row in rows])
    return {**encode(score), "rows": rows}
