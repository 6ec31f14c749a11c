"""Join the chosen and the rejected side of a row into a preference pair. Raises RowError."""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Final

from murmura.swarm.inputs.data.examples.example import Conversation, Example, Message, Passage
from murmura.swarm.inputs.data.examples.row import RowError

_SAME: Final = "the chosen and the rejected answer are the same"
_LAST_WORD: Final = re.compile(r"\s\S{0,32}\Z")


def pair_of(chosen: Sequence[Example], rejected: Sequence[Example]) -> Conversation:
    """Whatever both sides begin with is the prompt, which is not learned."""
    match chosen[0], rejected[0]:
        case Conversation() as better, Conversation() as worse:
            return _of_conversations(better, worse)
        case Passage(), Passage():
            return _of_texts(_text(chosen), _text(rejected))
    raise RowError("only one of the two answers is a conversation")


def _of_conversations(chosen: Conversation, rejected: Conversation) -> Conversation:
    better, worse = (_marked(each.messages, masked=False) for each in (chosen, rejected))
    shared = next((i for i, (a, b) in enumerate(zip(better, worse, strict=False)) if a != b), None)
    if shared is None:
        raise RowError(_SAME)
    if not better[shared].role == worse[shared].role == "assistant":
        raise RowError("the chosen and the rejected answer have different prompts")
    prompt = _marked(better[:shared], masked=True)
    return replace(chosen, messages=prompt + better[shared:], rejected=prompt + worse[shared:])


def _of_texts(chosen: str, rejected: str) -> Conversation:
    if chosen == rejected:
        raise RowError(_SAME)
    shared = sum(itertools.takewhile(bool, map(str.__eq__, chosen[:-1], rejected[:-1])))
    prompt = _LAST_WORD.sub("", chosen[:shared])  # a word and the space before it are one token
    if not prompt.strip():
        raise RowError("no prompt (see `murmura new PATH --prompt-column NAME`)")
    better, worse = (
        (Message("user", prompt), Message("assistant", text.removeprefix(prompt)))
        for text in (chosen, rejected)
    )
    return Conversation(better, rejected=worse)


def _text(passages: Iterable[Example]) -> str:
    return "".join(each.text for each in passages if isinstance(each, Passage))


def _marked(messages: Iterable[Message], *, masked: bool) -> tuple[Message, ...]:
    return tuple(replace(each, masked=masked and each.role == "assistant") for each in messages)
