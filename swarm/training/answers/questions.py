"""Turn tokenized conversations into questions. Each asks for the conversation's last answer."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.data import Labels
from murmura.swarm.inputs.data.chat.render import last_question
from murmura.swarm.inputs.data.corpus.order import permutation
from murmura.swarm.inputs.data.corpus.split import Corpus, Pair, Sequences
from murmura.swarm.inputs.huggingface.codec import TokenCodec
from murmura.swarm.inputs.huggingface.markup import content_tokens, markup_of
from murmura.swarm.inputs.inference.model import Codec
from murmura.swarm.inputs.inference.replies import with_markers
from murmura.swarm.training.answers.matching import Verdict, final_part, judge, judge_labels
from murmura.swarm.training.answers.words import Words, words_of

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_TOKENS_MIN: Final = 64
"""An answer may have this many tokens, or twice those of the expected one."""
_OTHER_ROWS: Final = 256
"""Rows of each split whose answers stand for the dataset's labels."""
_OTHER_TOKENS_MAX: Final = 64


@dataclass(frozen=True, slots=True)
class Question:
    prompt: Sequence[int]
    """Exactly the tokens that precede the answer in training."""
    expected: str
    """Without reasoning."""
    tokens_max: int
    start: int
    """The position of its sequence in the corpus."""
    prompt_text: str = ""
    text: str = ""
    """The user's last message."""
    alternatives: tuple[str, ...] = ()
    """Accepted besides `expected`."""
    others: frozenset[Words] = frozenset()
    """The short answers of the dataset."""
    answer: tuple[int, ...] = ()
    """The tokens of the dataset's answer, with its reasoning."""
    labels: Labels = ""

    @property
    def expected_tokens(self) -> int:
        return len(self.answer)

    @property
    def is_long(self) -> bool:
        return self.tokens_max > _TOKENS_MIN

    @property
    def row(self) -> list[int]:
        """The conversation, in which only this answer is learned."""
        return [*(~token for token in self.prompt), *self.answer]

    def judge(self, reply: str) -> Verdict:
        """Judge a model's reply, which may include reasoning."""
        answer = final_part(reply, self.prompt_text)
        if self.labels == "several":
            return judge_labels(self.expected, answer)
        return judge((self.expected, *self.alternatives), answer, self.text, self.others)

    def accepts(self, answer: str) -> bool:
        return self.judge(answer) == "right"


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
    codec = with_markers(TokenCodec(tokenizer, 0, shown=content_tokens(tokenizer, markup_of(chat))))

    def reply_of(tokens: Sequence[int]) -> str:
        return reply_text(codec, tokens).removesuffix(chat.stop)

    others = frozenset(words_of(final_part(reply_of(each))) for each in _short_answers(corpus))
    for sequence in sequences:
        prompt, answer = _last_turn(corpus, sequence)
        text = tokenizer.decode(prompt, skip_special_tokens=False)
        if expected := final_part(reply_of(answer), text):
            yield Question(
                prompt,
                expected,
                tokens_max=max(_TOKENS_MIN, 2 * len(answer)),
                start=int(sequence["start"]),
                prompt_text=text,
                text=last_question(text, chat).strip(),
                alternatives=corpus.alternatives.get(int(sequence["key"]), ()),
                others=others,
                answer=tuple(answer),
                labels=corpus.labels,
            )


def question_of(pair: Pair, tokenizer: Tokenizer, chat: ChatFormat) -> str:
    """Return the user's last message before the answers of a preference pair."""
    prompt = [~token for token in itertools.takewhile(lambda token: token < 0, pair.chosen)]
    return last_question(tokenizer.decode(prompt, skip_special_tokens=False), chat).strip()


def reply_text(codec: Codec, tokens: Iterable[int]) -> str:
    """Decode a whole reply, with the markers that the codec shows."""
    decoder = codec.decoder(())
    return "".join(map(decoder.step, tokens)) + decoder.flush()


def _short_answers(corpus: Corpus) -> set[tuple[int, ...]]:
    answers = set()
    for split in (corpus.training, corpus.validation):
        rows = split[random.Random(0).sample(range(len(split)), min(len(split), _OTHER_ROWS))]
        answers |= {tuple(_last_turn(corpus, row)[1]) for row in rows[~rows["is_text"]]}
    return {answer for answer in answers if len(answer) <= _OTHER_TOKENS_MAX}


def _last_turn(corpus: Corpus, sequence: np.void) -> tuple[list[int], list[int]]:
    """Return the tokens before the last answer, and those of the answer."""
    tokens = np.array(corpus.read(sequence))
    end = 1 + np.flatnonzero(tokens >= 0)[-1]
    start = 1 + np.flatnonzero(tokens[:end] < 0).max(initial=0)
    return np.maximum(tokens, ~tokens)[:start].tolist(), tokens[start:end].tolist()
