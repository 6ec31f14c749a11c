"""Turn examples into tokens. A token `t` that is read but not learned is stored as `~t`."""

from __future__ import annotations

from array import array
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

from murmura.protocols.run import HuggingFaceSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.swarm.inputs.data.chat.render import Rendered, render
from murmura.swarm.inputs.data.errors import DataError, NeedsModelError
from murmura.swarm.inputs.data.examples.example import Example, Passage
from murmura.swarm.inputs.data.sequences import END_OF_FILE
from murmura.swarm.inputs.model_files.folder import end_of_text
from murmura.swarm.inputs.tokenizers.loading import Vocabulary, start_tokens
from murmura.swarm.inputs.tokenizers.process import TokenizerProcess


class Encoder(Protocol):
    typecode: str
    """Type code of the returned arrays."""
    start: tuple[int, ...]
    """Precedes every sequence of plain text."""

    def encode(self, example: Example) -> Sequence[array[int]]:
        """Return the example's token sequences, two for a pair. Raises DataError and UnsupportedError."""
        ...


class ByteEncoder:
    """For the built-in models, which read UTF-8."""

    typecode = "B"
    start: tuple[int, ...] = ()

    def encode(self, example: Example) -> Sequence[array[int]]:
        if not isinstance(example, Passage):
            raise NeedsModelError(
                "the data has conversations; choose a model to fine-tune on them with"
                " `murmura new PATH --model MODEL > run.toml`"
            )
        end = b"" if example.continues else END_OF_FILE
        return [array("B", example.text.encode() + end)]


class TokenEncoder:
    """For a Hugging Face model and its `transformers` tokenizer."""

    typecode = "i"

    def __init__(
        self, model: HuggingFaceSpec | Vocabulary, tokenizer: Any, chat: ChatFormat | None
    ) -> None:
        self.start = start_tokens(tokenizer)
        self._backend = TokenizerProcess(tokenizer.backend_tokenizer)
        self._vocabulary = model.vocabulary
        self._chat = chat
        end = tokenizer.eos_token_id
        self._end = end_of_text(Path(model.folder)) if end is None else end

    def encode(self, example: Example) -> Sequence[array[int]]:
        if isinstance(example, Passage):
            tokens = self._backend.encode([example.text])[0].ids
            if not example.continues and self._end is not None:
                tokens.append(self._end)
            self._check([*self.start, *tokens])
            return [array("i", tokens)]
        if self._chat is None:
            raise DataError("the data has conversations, but the run has no [data.chat] table")
        if example.rejected:
            return [self._masked(render(self._chat, side)[-1]) for side in example.sides]
        return [self._masked(rendered) for rendered in render(self._chat, example)]

    def encode_stream(self, documents: Sequence[str]) -> list[int]:
        """Tokenize in one batch. The first document may have begun earlier, and the last continues."""
        between = [*(() if self._end is None else (self._end,)), *self.start]
        first, *others = self._backend.encode(documents)
        tokens = first.ids
        for encoded in others:
            tokens += between + encoded.ids
        self._check(tokens)
        return tokens

    def _masked(self, rendered: Rendered) -> array[int]:
        """Tokenize the text as a whole, and learn the tokens that overlap a learned span."""
        (encoding,) = self._backend.encode([rendered.text], offsets=True)
        self._check(encoding.ids)
        spans = list(reversed(rendered.learned))
        tokens = array("i")
        position = 0
        for token, (start, end) in zip(encoding.ids, encoding.offsets, strict=True):
            if start == end:  # some tokenizers trim whitespace from their offsets
                start = min(start, position)
            while spans and spans[-1][1] <= start:
                spans.pop()
            tokens.append(token if spans and end > spans[-1][0] else ~token)
            position = end
        return tokens

    def _check(self, tokens: Iterable[int]) -> None:
        if (largest := max(tokens, default=0)) >= self._vocabulary:
            raise DataError(
                f"the tokenizer produces token {largest}, but the model has only {self._vocabulary}:"
                " they do not belong together"
            )
