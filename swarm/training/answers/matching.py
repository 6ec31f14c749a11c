"""Decide whether a model's answer agrees with a dataset's. docs/using-the-model.md states the rules.

Credit for a wrong answer is the worst error, because users read only the other rows.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import Final, Literal, TypeAlias

from murmura.swarm.inputs.inference.replies import ReplyParser
from murmura.swarm.training.answers.expressions import are_equal, without_markup
from murmura.swarm.training.answers.lexicon import CHOICES, LIMITING
from murmura.swarm.training.answers.results import marked_result
from murmura.swarm.training.answers.statements import key_words, shortens, states
from murmura.swarm.training.answers.values import values_differ, without_unit
from murmura.swarm.training.answers.words import (
    Words,
    clauses_of,
    contains,
    is_number,
    normalized,
    sentences_of,
    words_of,
)

Verdict: TypeAlias = Literal["right", "undecided", "wrong"]

_BEST_FIRST: Final[tuple[Verdict, ...]] = ("right", "undecided", "wrong")
_FORMULA: Final = re.compile(r"\\[dt]?frac|sqrt|√|[\w)] ?[+*^] ?[\w({]")
"""A hyphen or a slash alone may be part of a code, a range or a date."""
_STEM_LETTERS: Final = 5


def judge(
    accepted: Sequence[str], answer: str, question: str = "", others: Collection[Words] = ()
) -> Verdict:
    """Return the best verdict for any accepted answer. No text may include reasoning.

    Args:
      question: the user's last message.
      others: the answers of the dataset's rows.
    """
    rivals = set(others) - set(map(words_of, accepted))
    verdicts = (_judge(each.strip(), answer.strip(), question, rivals) for each in accepted)
    return min(verdicts, key=_BEST_FIRST.index)


def judge_labels(expected: str, answer: str) -> Verdict:
    """Require all labels and no other. Order counts only if one recurs, as tags of words do."""
    wanted, given = ([label.strip() for label in text.split(",")] for text in (expected, answer))
    is_set = len(set(wanted)) == len(wanted)
    is_same = sorted(given) == sorted(wanted) if is_set else given == wanted
    return "right" if is_same else "wrong"


def is_right(expected: str, answer: str, prompt: str = "") -> bool:
    """Judge one pair of replies, which may include reasoning."""
    return judge([final_part(expected, prompt)], final_part(answer, prompt), prompt) == "right"


def final_part(text: str, prompt: str = "") -> str:
    """Remove the reasoning, finished or not. The rendered prompt may have opened it."""
    return ReplyParser(prompt).push(text, final=True).content.strip()


def _judge(expected: str, answer: str, question: str, rivals: set[Words]) -> Verdict:
    if expected == answer:
        return "right"
    is_formula = "\\boxed" in expected
    expected = marked_result(expected, is_reference=True) or expected
    is_formula = is_formula or bool(_FORMULA.search(normalized(expected)))
    if result := marked_result(answer):
        answer = without_markup(result) if "\\boxed" in answer else result
    if is_formula:
        expected = without_markup(expected)
        answer = without_markup(answer)
        expected = re.sub(r"^(-?)\\frac\{(\d+)\}\{(\d+)\}$", r"\1\2/\3", expected)
    wanted = words_of(expected)
    if not (wanted and words_of(answer)):
        return "wrong"
    is_numeric = len(wanted) == 1 and is_number(wanted[0])
    if is_formula or (is_numeric and (result or "frac" in answer)):
        if _unspaced(expected) == _unspaced(answer):
            return "right"
        if (equal := are_equal(expected, answer)) is not None:
            is_echo = len(words_of(answer)) > 1 and _unspaced(answer) in _unspaced(question)
            return "wrong" if not equal else "undecided" if is_echo else "right"
        if expected.count("!") != answer.count("!"):  # a factorial
            return "undecided"
    if is_numeric:
        return _judge_number(wanted[0], answer, question)
    return _judge_words(expected, answer, question, rivals)


def _judge_number(number: str, answer: str, question: str) -> Verdict:
    """A calculation may precede the result."""
    *earlier, last = sentences_of(answer)
    last = without_unit(last, question)
    given = words_of(last)
    equal = {word: are_equal(number, word) for word in set(filter(is_number, given))}
    given = tuple(number if equal.get(word) else word for word in given)
    if number not in given:
        numbers = set(filter(is_number, words_of(answer)))
        differs = numbers and all(are_equal(number, other) is False for other in numbers)
        return "wrong" if differs else "undecided"
    if "?" in last or (earlier and len(given) == 1):  # a guess, or the last of several
        return "undecided"
    if "=" in given and LIMITING.isdisjoint(given) and not re.search("[!<>~/]=", last):
        given = given[len(given) - given[::-1].index("=") :]
        last = last.rpartition("=")[2]
    is_stated = states(given, (number,), _asked(question))
    return (
        "right" if is_stated and not values_differ(number, last, _asking(question)) else "undecided"
    )


def _judge_words(expected: str, answer: str, question: str, rivals: set[Words]) -> Verdict:
    wanted = words_of(expected)
    given = words_of(answer)
    asked = _asked(question)
    named = [rival for rival in rivals if contains(given, rival) and not contains(wanted, rival)]
    if len(wanted) == 1 and wanted[0] in CHOICES and _opens_with(wanted[0], answer, question):
        return "undecided" if any(contains(rival, wanted) for rival in named) else "right"
    if states(given, wanted, asked) or shortens(given, wanted, asked):
        is_doubtful = (
            given in rivals
            or values_differ(expected, answer, _asking(question))
            or any(contains(rival, wanted) for rival in named)
            or ("?" in answer and "?" not in normalized(expected))
            or (len(wanted) > 1 and _lone_negations(expected) != _lone_negations(answer))
        )
        return "undecided" if is_doubtful else "right"
    if given in rivals or any(states(given, rival, asked) for rival in named):
        return "wrong"
    return "undecided" if _may_reword(given, wanted, asked) else "wrong"


def _opens_with(choice: str, answer: str, question: str) -> bool:
    """Tell whether the answer is a choice, then its text or an explanation that keeps to it."""

    def unbracketed(text: str) -> str:
        return re.sub(r"^\(?(\w)\)", r"\1.", text.strip())

    answer = unbracketed(answer)
    if words_of(clauses_of(answer)[0]) != (choice,) or "?" in answer:
        return False
    given = words_of(answer)
    options = [words_of(unbracketed(line)) for line in question.splitlines()]
    if owners := {line[0] for line in options if line[1:] == given[1:] != ()} & CHOICES:
        return choice in owners
    is_letter = len(choice) == 1 and choice.isascii()
    rest = set(given) - {choice}
    if any((len(word) == 1 and word.isascii()) == is_letter for word in rest & CHOICES):
        return False
    return choice in LIMITING or LIMITING.isdisjoint(rest)


def _may_reword(given: Words, wanted: Words, asked: Words) -> bool:
    """A paraphrase replaces no number, and has a key word in some inflection."""
    missing = set(filter(is_number, wanted)).difference(given, asked)
    added = set(filter(is_number, given)).difference(wanted, asked)
    if len(missing) == len(added) == 1:
        return are_equal(*missing, *added) is not False
    keys = key_words(wanted, asked) or set(wanted)
    text = " ".join(given)
    return not keys.isdisjoint(given) or any(
        key[:_STEM_LETTERS] in text for key in keys if len(key) >= _STEM_LETTERS
    )


def _lone_negations(text: str) -> set[str]:
    """These tell "No, dogs are allowed" from "No dogs are allowed"."""
    return {clause.strip().casefold() for clause in clauses_of(text)} & LIMITING


def _asked(question: str) -> Words:
    return words_of(_asking(question))


def _asking(question: str) -> str:
    """Return the question itself, without the instructions and passages around it."""
    sentences = sentences_of(question)
    return next((s for s in reversed(sentences) if s.endswith(("?", "؟"))), sentences[-1])


def _unspaced(formula: str) -> str:
    """A space between digits stays: `1 1/2` is not `11/2`."""
    return re.sub(r"(?<!\d)\s|\s(?!\d)", "", " ".join(without_markup(formula).split()))
