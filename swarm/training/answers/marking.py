"""Judge a model's answers with as little generation as their kind allows."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.learning.answers import AnswerKind
from murmura.swarm.inputs.data.tasks.kinds import are_classes, are_short
from murmura.swarm.training.answers.asking import batches_of, complete
from murmura.swarm.training.answers.matching import Verdict, final_part
from murmura.swarm.training.answers.questions import Question
from murmura.swarm.training.answers.results import marked_result
from murmura.swarm.training.answers.subject import Reading, Subject
from murmura.swarm.training.answers.words import words_of

_SHORT_WORDS: Final = 5


@dataclass(frozen=True, slots=True)
class Mark:
    verdict: Verdict
    nats: float


def kind_of(questions: Sequence[Question]) -> AnswerKind:
    """Classify a skill by its stored task, or without one by a sample of its rows."""
    stored = {question.labels for question in questions}
    expected = [question.expected for question in questions]
    # An amendment may have replaced the labels with other data.
    if "several" in stored or ("one" in stored and are_short(expected)):
        return "labels"
    is_plain = not any(question.alternatives for question in questions)
    has_same_reasoning = 2 * len({question.answer for question in questions}) <= len(questions)
    if is_plain and has_same_reasoning and are_classes(expected):
        return "labels"
    return "checkable" if 2 * sum(map(_is_checkable, questions)) > len(questions) else "free-form"


def marks_of(
    subject: Subject, questions: Sequence[Question], kind: AnswerKind, deadline_s: float
) -> list[Mark] | None:
    """Return None if an answer misses the deadline: counting the rest would favour short ones."""
    if any(question.labels == "several" for question in questions):
        kind = "checkable"  # the labels may come in another order
    readings = list(zip(questions, subject.read([q.row for q in questions]), strict=True))
    verdicts = {q.start: found for q, reading in readings if (found := _verdict(reading, kind))}
    unsettled = [question for question in questions if question.start not in verdicts]
    if kind == "labels":
        unsettled = [replace(q, tokens_max=q.expected_tokens) for q in unsettled]
    for batch in batches_of(unsettled, subject.batch_rows):
        if (replies := complete(subject.ask(batch, deadline_s))) is None:
            return None
        verdicts |= {q.start: _judge(q, text, kind) for q, text in zip(batch, replies, strict=True)}
    return [Mark(verdicts[question.start], reading.nats) for question, reading in readings]


def _verdict(reading: Reading, kind: AnswerKind) -> Verdict | None:
    """Return None if the answer has to be generated."""
    if reading.is_exact:
        return "right"
    if kind == "free-form":
        return "undecided"
    return "wrong" if kind == "labels" and reading.is_exact is False else None


def _judge(question: Question, reply: str, kind: AnswerKind) -> Verdict:
    if kind == "labels":
        return "right" if final_part(reply, question.prompt_text) == question.expected else "wrong"
    return question.judge(reply)


def _is_checkable(question: Question) -> bool:
    result = marked_result(question.expected, is_reference=True)
    return result is not None or len(words_of(question.expected)) <= _SHORT_WORDS
