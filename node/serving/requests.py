"""Validate the requests of OpenAI's API.

Unknown parameters are ignored, because clients send many. Known ones that would change the answer
but are not implemented are refused.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, TypeAlias, TypeVar, cast

from murmura.protocols.schema import Fraction, Natural, Positive, Range, SchemaError, Size, decode
from murmura.swarm.data.examples.example import Message
from murmura.swarm.inference.completion import Completion, chat_prompt
from murmura.swarm.inference.model import LanguageModel
from murmura.swarm.inference.sampling import Sampling

BODY_BYTES_MAX: Final = 1 << 20
_CHOICES_MAX: Final = 16
_TEXT_TOKENS: Final = 16
"""OpenAI's default `max_tokens` for `/v1/completions`."""
_UNSUPPORTED: Final[dict[str, tuple[Any, ...]]] = {
    "tools": ([],),
    "functions": ([],),
    "tool_choice": ("none", "auto"),
    "logprobs": (False,),
    "top_logprobs": (0,),
    "best_of": (1,),
    "suffix": ("",),
    "response_format": ({"type": "text"},),
    "modalities": (["text"],),
}
"""Each with the values that ask for nothing."""

T = TypeVar("T")
_Text: TypeAlias = Annotated[str, Size(0, BODY_BYTES_MAX)]
_Tokens: TypeAlias = Annotated[tuple[Natural, ...], Size(1, BODY_BYTES_MAX)]
_Prompts: TypeAlias = Annotated[tuple[_Text | _Tokens, ...], Size(1, _CHOICES_MAX)]
_Penalty: TypeAlias = Annotated[float, Range(-2, 2)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The parameters that both endpoints share."""

    max_tokens: Positive | None = None
    max_completion_tokens: Positive | None = None
    temperature: Annotated[float, Range(0, 2)] = 1.0
    top_p: Fraction = 1.0
    top_k: Annotated[int, Range(-1, 2**31)] = 0
    min_p: Fraction = 0.0
    repetition_penalty: Annotated[float, Range(0.01, 100)] = 1.0
    frequency_penalty: _Penalty = 0.0
    presence_penalty: _Penalty = 0.0
    logit_bias: dict[str, Annotated[float, Range(-100, 100)]] = field(default_factory=dict)
    seed: Annotated[int, Range(-(2**63), 2**63 - 1)] | None = None
    stop: Annotated[tuple[Annotated[str, Size(0, 1024)], ...], Size(0, 16)] = ()
    n: Annotated[int, Range(1, _CHOICES_MAX)] = 1
    echo: bool = False
    stream: bool = False
    stream_options: dict[str, bool | None] = field(default_factory=dict)

    def __post_init__(self) -> None:
        if not all(key.isdecimal() and len(key) < 10 for key in self.logit_bias):
            raise SchemaError("logit_bias", "its keys must be token IDs")

    def sampling(self, choice: int) -> Sampling:
        values = {item.name: getattr(self, item.name) for item in dataclasses.fields(Sampling)}
        values["logit_bias"] = {int(token): bias for token, bias in self.logit_bias.items()}
        values["seed"] = None if self.seed is None else self.seed + choice
        return Sampling(**values)


@dataclass(frozen=True, slots=True)
class Request:
    """Has either messages or prompts."""

    options: Options
    messages: tuple[Message, ...] = ()
    prompts: tuple[str | tuple[int, ...], ...] = ()

    def completions(self, model: LanguageModel) -> list[Completion]:
        """Tokenize, and return `n` completions per prompt. Raises RequestError."""
        options = self.options
        limit = options.max_completion_tokens or options.max_tokens
        prompts: list[Sequence[int]] = [
            model.codec.encode(p, add_special_tokens=True) if isinstance(p, str) else p
            for p in self.prompts
        ]
        if self.messages:
            prompts = [chat_prompt(model, self.messages)]
        else:
            limit = limit or _TEXT_TOKENS
        return [
            Completion(model, prompt, options.sampling(choice), max_tokens=limit, stop=options.stop)
            for prompt in prompts
            for choice in range(options.n)
        ]

    def echo(self, index: int) -> str:
        """Return the text that precedes a choice."""
        if self.prompts and self.options.echo:
            return str(self.prompts[index // self.options.n])
        return ""


def chat_request(body: dict[str, Any]) -> Request:
    """Raises SchemaError."""
    items = body.get("messages")
    if not isinstance(items, list) or not items:
        raise SchemaError("messages", "must be a list of at least one message")
    messages = tuple(_message(item, f"messages[{index}]") for index, item in enumerate(items))
    return Request(_options(body), messages=messages)


def text_request(body: dict[str, Any]) -> Request:
    """Raises SchemaError."""
    options, prompt = _options(body), body.get("prompt")
    is_batch = isinstance(prompt, list) and not (prompt and isinstance(prompt[0], int))
    prompts = decode(cast("Any", _Prompts), prompt if is_batch else [prompt], "prompt")
    if len(prompts) * options.n > _CHOICES_MAX:
        raise SchemaError("n", f"a request may have at most {_CHOICES_MAX} choices in total")
    if options.echo and not all(isinstance(each, str) for each in prompts):
        raise SchemaError("echo", "is not supported with token IDs")
    return Request(options, prompts=prompts)


@dataclass(frozen=True, slots=True)
class _Part:
    type: Literal["text"]
    text: _Text


@dataclass(frozen=True, slots=True)
class _Message:
    role: Literal["system", "developer", "user", "assistant"]
    content: _Text


def _message(item: Any, path: str) -> Message:
    if isinstance(item, dict) and isinstance(item.get("content"), list):
        parts = (_decode_known(_Part, part, f"{path}.content").text for part in item["content"])
        item = item | {"content": "\n".join(parts)}
    message = _decode_known(_Message, item, path)
    return Message("system" if message.role == "developer" else message.role, message.content)


def _options(body: dict[str, Any]) -> Options:
    for name, neutral in _UNSUPPORTED.items():
        if body.get(name) not in (None, *neutral):
            raise SchemaError(name, "is not supported")
    if isinstance(body.get("stop"), str):
        body = body | {"stop": [body["stop"]]}
    return _decode_known(Options, body)


def _decode_known(shape: type[T], data: Any, path: str = "") -> T:
    """Decode an object without its unknown keys and nulls."""
    if not isinstance(data, dict):
        raise SchemaError(path, "must be an object")
    names = (item.name for item in dataclasses.fields(cast("Any", shape)))
    return decode(shape, {name: data[name] for name in names if data.get(name) is not None}, path)
