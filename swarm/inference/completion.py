"""The generation loop."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final, Literal

from murmura.swarm.data.chat.errors import UnsupportedError
from murmura.swarm.data.examples.example import Message
from murmura.swarm.inference.model import ContextError, LanguageModel, RequestError, SlidingSession
from murmura.swarm.inference.sampling import Sampler, Sampling
from murmura.swarm.inference.stop_sequences import StopSequences

PLAIN_TOKENS: Final = 256
"""The default length for a model without a chat format, which may never stop by itself."""


class Completion:
    """Yields one piece of text per token, possibly empty. The session opens with the first one.

    Raises:
      RequestError: when constructed.
    """

    def __init__(
        self,
        model: LanguageModel,
        prompt: Sequence[int],
        sampling: Sampling,
        *,
        max_tokens: int | None = None,
        stop: Sequence[str] = (),
    ) -> None:
        room = model.context - len(prompt)
        if room < (max_tokens or 1):
            raise ContextError(
                f"the model's maximum context length is {model.context:,} tokens, but the prompt has"
                f" {len(prompt):,} and the completion needs {max_tokens or 1:,}"
            )
        if not all(0 <= token < model.vocabulary for token in (*prompt, *sampling.logit_bias)):
            raise RequestError(f"token IDs must be between 0 and {model.vocabulary - 1}")
        self.prompt = prompt
        self.tokens: list[int] = []
        """Generated so far, including a stop token."""
        self.finish_reason: Literal["stop", "length"] | None = None
        """Set with the last piece."""
        self.step: int | None = None
        """See `Session.step`."""
        limit = max_tokens or (room if model.render else min(room, PLAIN_TOKENS))
        sampler = Sampler(sampling, len(prompt), model.processors)
        self._pieces = self._generate(model, sampler, StopSequences(stop), limit)

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        return next(self._pieces)

    def close(self) -> None:
        """Free the cache of an unfinished completion."""
        self._pieces.close()

    def _generate(
        self, model: LanguageModel, sampler: Sampler, stop: StopSequences, limit: int
    ) -> Generator[str]:
        decoder, sequence = model.codec.decoder(self.prompt), list(self.prompt)
        with closing(model.open_session()) as session:
            while True:
                token = sampler(sequence, session.feed(self.tokens[-1:] or self.prompt))
                self.step = session.step
                sequence.append(token)
                self.tokens.append(token)
                ended = token in model.stops
                final = ended or len(self.tokens) >= limit
                text = "" if ended else decoder.step(token)
                piece = stop.push(text + decoder.flush() if final else text, final=final)
                if final or stop.found:
                    break
                yield piece
        self.finish_reason = "stop" if ended or stop.found else "length"
        yield piece


def chat_prompt(model: LanguageModel, messages: Sequence[Message]) -> list[int]:
    """Return the tokens before the next answer. Raises RequestError.

    Without a chat format, the messages form one text in which each answer continues its question.
    """
    if model.render is None:
        text = "".join(
            ("\n" if index and message.role != "assistant" else "") + message.content
            for index, message in enumerate(messages)
        )
        return model.codec.encode(text, add_special_tokens=True)
    try:
        return model.codec.encode(model.render(messages), add_special_tokens=False)
    except UnsupportedError as error:
        raise RequestError(str(error)) from error


def continue_text(
    model: LanguageModel, prompt: str, sampling: Sampling, *, length: int
) -> Iterator[str]:
    """Yield an answer or a continuation of up to `length` bytes, even beyond the model's context."""
    tokens = chat_prompt(model, [Message("user", prompt)])
    sliding = partial(SlidingSession, model.open_session, model.context)
    limit = max(1, length)  # also ends the text of a decoder that yields none
    model = replace(model, open_session=sliding, context=len(tokens) + limit)
    with closing(Completion(model, tokens, sampling, max_tokens=limit)) as completion:
        for piece in completion:
            yield piece
            length -= len(piece.encode())
            if length <= 0:
                return
