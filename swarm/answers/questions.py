"""Turn tokenized conversations into questions. Each asks for the conversation's last answer."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.answers.matching import final_part, is_right
from murmura.swarm.data.corpus.order import permutation
from murmura.swarm.data.corpus.split import Corpus, Sequences

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_TOKENS_MIN: Final = 64
"""An answer may have this many tokens, or twice those of the expected one."""


@dataclass(frozen=True, slots=True)
class Question:
    prompt: Sequence[int]
    """Exactly the tokens that precede the answer in training."""
    expected: str
    tokens_max: int
    start: int
    """The position of its sequence in the corpus."""
    prompt_text: str = ""

    def accepts(self, answer: str) -> bool:
        return is_right(self.expected, answer, self.prompt_text)


def shuffled(sequences: Sequences) -> Sequences:
    """Return the sequences in a fixed order, of which any prefix is a fair sample."""
    return sequences[permutation(len(sequences), "answers")]


def conversations(sequences: Sequences) -> Sequences:
    """Return each distinct conversation once, in the dataset's order.

    Of one that was split into several sequences, the last has the last answer.
    """
    found = sequences[~sequences["is_text"]][::-1]
    _, first = np.unique(found["key"], return_index=True)
    return np.sort(found[first], order="start")


def questions_in(
    corpus: Corpus, sequences: Sequences, tokenizer: Tokenizer, chat: ChatFormat
) -> Iterator[Question]:
    """Yield a question for each of these conversations, unless its answer has no text."""
    for sequence in sequences:
        tokens = corpus.read(sequence)
        end = start = 1 + max(index for index, token in enumerate(tokens) if token >= 0)
        while start > 1 and tokens[start - 1] >= 0:
            start -= 1
        expected = tokenizer.decode(tokens[start:end]).removesuffix(chat.stop).strip()
        if final_part(expected):
            prompt = [max(token, ~token) for token in tokens[:start]]
            limit = max(_TOKENS_MIN, 2 * (end - start))
            text = tokenizer.decode(prompt, skip_special_tokens=False)
            yield Question(prompt, expected, limit, int(sequence["start"]), text)
