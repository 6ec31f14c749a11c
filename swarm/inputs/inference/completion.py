"""The generation loop."""

from __future__ import annotations

from collections.abc import Generator, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import Final, Literal, cast

from torch import Tensor

from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.chat.errors import UnsupportedError
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.inference.model import (
    ContextError,
    LanguageModel,
    RequestError,
    ScoringSession,
    Session,
    SlidingSession,
)
from murmura.swarm.inputs.inference.sampling import Sampler, Sampling
from murmura.swarm.inputs.inference.scores import Score, scores_of
from murmura.swarm.inputs.inference.stop_sequences import StopSequences

PLAIN_TOKENS: Final = 256
"""The default length for a model without a chat format, which may never stop by itself."""
_SCORED_TOKENS: Final = 256
"""A prompt is scored in chunks, because the logits of one token can take a megabyte."""


class Completion:
    """Yields one piece of text per token, possibly empty. The session opens with the first one.

    Args:
      logprobs: score each new token and this many alternatives.
      scores_prompt: with `logprobs`, score the prompt too. Empty pieces are yielded meanwhile.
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
        logprobs: int | None = None,
        scores_prompt: bool = False,
    ) -> None:
        room = model.context - len(prompt)
        needed = 1 if max_tokens is None else max_tokens
        if room < needed:
            raise ContextError(  # clients recognize the first words
                f"this model's maximum context length is {model.context:,} tokens, but the prompt"
                f" has {len(prompt):,} and the completion needs {needed:,}"
            )
        if not all(0 <= token < model.vocabulary for token in (*prompt, *sampling.logit_bias)):
            raise RequestError(f"token IDs must be between 0 and {model.vocabulary - 1}")
        if logprobs is not None and not model.has_logprobs:
            raise RequestError(
                "a pipeline's stages return no log probabilities: serve an export of the model"
            )
        self.prompt = prompt
        self.tokens: list[int] = []
        """Generated so far, including a stop token."""
        self.scores: list[Score] = []
        """One for each of `tokens`, if requested."""
        self.prompt_scores: list[Score] = []
        """One for each token of the prompt except the first, if requested."""
        self.finish_reason: Literal["stop", "length"] | None = None
        """Set with the last piece."""
        self.step: int | None = None
        """See `Session.step`."""
        self.expert: str | None = None
        """The expert that answers, if the model has several. Set with the first token."""
        default = room if model.render else min(room, PLAIN_TOKENS)
        self.limit = default if max_tokens is None else max_tokens
        self._top = logprobs
        self._scores_prompt = scores_prompt
        sampler = Sampler(sampling, len(prompt), model.processors)
        self._pieces = self._generate(model, sampler, StopSequences(stop))

    def __iter__(self) -> Iterator[str]:
        return self

    def __next__(self) -> str:
        return next(self._pieces)

    def close(self) -> None:
        """Free the cache of an unfinished completion."""
        self._pieces.close()

    def _generate(
        self, model: LanguageModel, sampler: Sampler, stop: StopSequences
    ) -> Generator[str]:
        decoder = model.codec.decoder(self.prompt)
        sequence = list(self.prompt)
        piece = ""
        ended = False
        with closing(model.open_session()) as session:
            logits = yield from self._read_prompt(session)
            self.step = session.step
            self.expert = getattr(session, "expert", None)
            while self.limit:
                token = sampler(sequence, logits)
                sequence.append(token)
                self.tokens.append(token)
                if self._top is not None:
                    self.scores += scores_of(logits[None], [token], self._top)
                ended = token in model.stops
                final = ended or len(self.tokens) >= self.limit
                text = "" if ended else decoder.step(token)
                piece = stop.push(text + decoder.flush() if final else text, final=final)
                if final or stop.found:
                    break
                yield piece
                logits = session.feed([token])
                self.step = session.step
        self.finish_reason = "stop" if ended or stop.found else "length"
        yield piece

    def _read_prompt(self, session: Session) -> Generator[str, None, Tensor]:
        """Return the logits of the first new token."""
        if self._top is None or not self._scores_prompt:
            return session.feed(self.prompt)
        for start in range(0, len(self.prompt), _SCORED_TOKENS):
            if start:
                yield ""
            end = start + _SCORED_TOKENS
            logits = cast("ScoringSession", session).feed_each(self.prompt[start:end])
            if following := self.prompt[start + 1 : end + 1]:
                self.prompt_scores += scores_of(logits[: len(following)], following, self._top)
        return logits[-1].clone()


def chat_prompt(model: LanguageModel, messages: Sequence[Message]) -> list[int]:
    """Return the tokens of `chat_text`. Raises RequestError."""
    return model.codec.encode(chat_text(model, messages), add_special_tokens=model.render is None)


def chat_text(model: LanguageModel, messages: Sequence[Message], tools: Sequence[str] = ()) -> str:
    """Return the text before the next answer. Raises RequestError.

    Without a chat format, the messages form one text in which each answer continues its question.
    """
    if model.render is None:
        return "".join(
            ("\n" if index and message.role != "assistant" else "") + message.content
            for index, message in enumerate(messages)
        )
    try:
        return model.render(messages, tools)
    except UnsupportedError as error:
        cause = f": {shown(str(error.__cause__)[:200])}" if error.__cause__ else ""
        raise RequestError(f"{error}{cause}") from error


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
