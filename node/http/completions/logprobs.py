"""Log probabilities in the two forms of OpenAI's API."""

from __future__ import annotations

import codecs
from collections.abc import Sequence
from typing import Any, TypeAlias

from murmura.swarm.inputs.inference.model import Codec
from murmura.swarm.inputs.inference.scores import Score

Logprobs: TypeAlias = dict[str, list[Any]]
"""Has one entry per token in each list, so the parts of an answer can be concatenated."""


def chat_logprobs(codec: Codec, scores: Sequence[Score]) -> Logprobs:
    def entry(token: int, logprob: float) -> dict[str, Any]:
        raw = codec.token_bytes(token)
        return {"token": _name(raw), "logprob": logprob, "bytes": list(raw)}

    return {
        "content": [
            entry(score.token, score.logprob) | {"top_logprobs": [entry(*top) for top in score.top]}
            for score in scores
        ]
    }


class TextLogprobs:
    """Follows one choice of `/v1/completions`, in whose text each token has an offset."""

    def __init__(self, codec: Codec) -> None:
        self._codec = codec
        self._utf8 = codecs.getincrementaldecoder("utf-8")("replace")
        self._offset = 0

    def of_prompt(self, text: str, first: int, scores: Sequence[Score]) -> Logprobs:
        """The first token has no probability."""
        tokens = [first, *(score.token for score in scores)]
        offsets = []
        for token in tokens:
            offsets.append(self._offset)
            piece = self._utf8.decode(self._codec.token_bytes(token))
            # The text lacks the start token and the leading space that a tokenizer may add.
            forms = (form for form in (piece, piece[1:]) if text.startswith(form, self._offset))
            self._offset += len(next(forms, ""))
        self._offset = len(text)
        return self._lists(tokens, [None, *scores], offsets)

    def of_answer(self, scores: Sequence[Score]) -> Logprobs:
        offsets = []
        for score in scores:
            offsets.append(self._offset)
            self._offset += len(self._utf8.decode(self._codec.token_bytes(score.token)))
        return self._lists([score.token for score in scores], scores, offsets)

    def _lists(
        self, tokens: Sequence[int], scores: Sequence[Score | None], offsets: list[int]
    ) -> Logprobs:
        return {
            "tokens": [_name(self._codec.token_bytes(token)) for token in tokens],
            "token_logprobs": [score and score.logprob for score in scores],
            "top_logprobs": [score and self._top(score) for score in scores],
            "text_offset": offsets,
        }

    def _top(self, score: Score) -> dict[str, float]:
        """Include the chosen token. Of two tokens with one text, the likelier counts."""
        found: dict[str, float] = {}
        for token, logprob in (*score.top, (score.token, score.logprob)):
            found.setdefault(_name(self._codec.token_bytes(token)), logprob)
        return found


def _name(raw: bytes) -> str:
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return "bytes:" + "".join(f"\\x{byte:02x}" for byte in raw)
