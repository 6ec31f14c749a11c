"""What text generation needs from a model. All calls block."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Protocol, TypeAlias

from torch import Tensor

from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.inference.tool_calls import CallSyntax

Processor: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""Maps the tokens so far (1, T) and logits (1, vocabulary) to new logits, as in `transformers`."""
Switches: TypeAlias = Mapping[str, bool | str]
"""Variables of a chat template, such as `enable_thinking`."""


class Renderer(Protocol):
    def __call__(self, messages: Sequence[Message], tools: Sequence[str] = ()) -> str:
        """Return the prompt for the next answer. Raises UnsupportedError."""


class RequestError(Exception):
    """A request that this model cannot answer."""


class ContextError(RequestError):
    """The prompt and its completion do not fit the model's context."""


class Session(Protocol):
    """One sequence and its cache."""

    @property
    def step(self) -> int | None:
        """The training step of the weights behind the last logits, if known."""

    def feed(self, tokens: Sequence[int]) -> Tensor:
        """Append tokens and return the logits of the next one, (vocabulary,)."""

    def close(self) -> None:
        """Free the cache."""


class ScoringSession(Session, Protocol):
    """A session of a model that `has_logprobs`."""

    def feed_each(self, tokens: Sequence[int]) -> Tensor:
        """Append tokens and return the logits after each of them, (len(tokens), vocabulary)."""


class Experts(Protocol):
    """A model's routed experts. Their sessions have the chosen one's name as `expert`."""

    def names(self) -> Sequence[str]: ...

    def open_session(self, questions: Sequence[str] = (), name: str = "") -> Session:
        """Open a session for a text, for a conversation with these user messages, or by name."""


class Decoder(Protocol):
    """Decodes a stream of tokens."""

    def step(self, token: int) -> str:
        """Return the new text, which is empty while a character is incomplete."""

    def flush(self) -> str:
        """Return the text of the tokens that were held back."""


class Codec(Protocol):
    """Converts between text and tokens."""

    def encode(self, text: str, *, add_special_tokens: bool) -> list[int]:
        """Return at least one token."""

    def decoder(self, prompt: Sequence[int]) -> Decoder:
        """Return a decoder for the tokens that follow a prompt."""

    def decode(self, tokens: Sequence[int]) -> str:
        """Return the text of a whole sequence."""

    def token_bytes(self, token: int) -> bytes:
        """Return a token's UTF-8 in the middle of a text, even if the token is special."""

    def showing(self, markups: Iterable[Sequence[str]]) -> Codec:
        """Return a codec whose decoders also keep the special tokens in these markers.

        A markup counts only if its first marker has a special token.
        """


@dataclass(frozen=True, slots=True, kw_only=True)
class LanguageModel:
    """A source of logits with its tokenizer and chat format."""

    codec: Codec
    open_session: Callable[[], Session]
    context: int
    """The most tokens in a prompt and its completion together."""
    vocabulary: int
    stops: frozenset[int] = frozenset()
    render: Renderer | None = None
    """None if the model only continues text."""
    processors: tuple[Processor, ...] = ()
    """From the model's generation config."""
    sampling: Mapping[str, Any] = field(default_factory=dict)
    """The fields of `Sampling` that the generation config sets."""
    renderer_for: Callable[[Switches], Renderer | None] = lambda switches: None
    """Returns None if the chat template ignores these switches. Raises RequestError."""
    calls: CallSyntax | None = None
    """None if tools cannot be offered."""
    has_logprobs: bool = True
    """False if sessions return only the logits of the likeliest tokens."""
    experts: Experts | None = None

    def switched(self, switches: Switches) -> LanguageModel:
        """Return the model whose prompts follow the switches. Raises RequestError."""
        return replace(self, render=self.renderer_for(switches) or self.render)

    def without_repetition_penalty(self) -> LanguageModel:
        kept = (each for each in self.processors if not hasattr(each, "penalty"))
        return replace(self, processors=tuple(kept))

    def routed(self, messages: Sequence[Message] = (), name: str = "") -> LanguageModel:
        """Return the model for one request. A name that is no expert's is ignored."""
        if (experts := self.experts) is None:
            return self
        questions = [m.content for m in messages if m.role == "user"] if self.render else []
        name = name if name and name in experts.names() else ""
        return replace(self, open_session=partial(experts.open_session, questions, name))


class SlidingSession:
    """A session without a length limit: when the context is full, it keeps the later half."""

    def __init__(self, open_session: Callable[[], Session], context: int) -> None:
        self._open = open_session
        self._context = context
        self._session = open_session()
        self._window: list[int] = []

    @property
    def step(self) -> int | None:
        return self._session.step

    def feed(self, tokens: Sequence[int]) -> Tensor:
        tokens = tokens[-self._context + 1 :]
        self._window += tokens
        if len(self._window) >= self._context:
            del self._window[: -(self._context // 2)]
            self._session.close()
            self._session = self._open()
            tokens = tuple(self._window)
        return self._session.feed(tokens)

    def close(self) -> None:
        self._session.close()
