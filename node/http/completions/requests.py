"""Validate the requests of OpenAI's API.

Unknown parameters are ignored, because clients send many. Known ones that would change the answer
but are not implemented are refused.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any, Final, Literal, TypeAlias, TypeVar, cast

from murmura.protocols.schema import Fraction, Natural, Positive, Range, SchemaError, Size, decode
from murmura.swarm.inputs.data.examples.example import Message
from murmura.swarm.inputs.data.examples.messages import call_in, tools_in, with_one_system
from murmura.swarm.inputs.data.examples.row import RowError
from murmura.swarm.inputs.inference.model import Switches
from murmura.swarm.inputs.inference.sampling import Sampling

BODY_BYTES_MAX: Final = 1 << 20
_CHOICES_MAX: Final = 128
_UNSUPPORTED: Final[dict[str, tuple[Any, ...]]] = {
    "functions": ([],),
    "best_of": (1,),
    "suffix": ("",),
    "response_format": ({"type": "text"},),
    "modalities": (["text"],),
    "function_call": ("none", "auto"),
    "web_search_options": (),
    # Extensions of vLLM and llama.cpp
    "add_generation_prompt": (True,),
    "allowed_token_ids": (),
    "bad_words": ([],),
    "chat_template": ("",),
    "continue_final_message": (False,),
    "documents": ([],),
    "dry_multiplier": (0,),
    "grammar": ("",),
    "guided_choice": (),
    "guided_grammar": (),
    "guided_json": (),
    "guided_regex": (),
    "ignore_eos": (False,),
    "include_stop_str_in_output": (False,),
    "json_schema": ({},),
    "min_tokens": (0,),
    "mirostat": (0,),
    "stop_token_ids": ([],),
    "structured_outputs": ({},),
    "truncate_prompt_tokens": (),
    "typical_p": (1,),
    "use_beam_search": (False,),
    "xtc_probability": (0,),
}
"""Each with the values that ask for nothing."""

T = TypeVar("T")
_Text: TypeAlias = Annotated[str, Size(0, BODY_BYTES_MAX)]
_Tokens: TypeAlias = Annotated[tuple[Natural, ...], Size(1, BODY_BYTES_MAX)]
_Prompts: TypeAlias = Annotated[tuple[_Text | _Tokens, ...], Size(1, _CHOICES_MAX)]
_Top: TypeAlias = Annotated[int, Range(0, 20)]
_Penalty: TypeAlias = Annotated[float, Range(-2, 2)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Options:
    """The parameters that both endpoints share."""

    max_tokens: Natural | None = None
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
    n: Annotated[int, Range(1, 16)] = 1
    parallel_tool_calls: bool = True
    echo: bool = False
    stream: bool = False
    stream_options: dict[str, bool | None] = field(default_factory=dict)
    given: tuple[str, ...] = ()
    """The sampling settings that the request has. The others are the model's, if it has any."""

    def __post_init__(self) -> None:
        if not all(key.isdecimal() and len(key) < 10 for key in self.logit_bias):
            raise SchemaError("logit_bias", "its keys must be token IDs")

    @property
    def limit(self) -> int | None:
        return self.max_completion_tokens or self.max_tokens

    def sampling(self, choice: int, defaults: Mapping[str, Any] | None = None) -> Sampling:
        values = {item.name: getattr(self, item.name) for item in dataclasses.fields(Sampling)}
        values |= {key: value for key, value in (defaults or {}).items() if key not in self.given}
        values["logit_bias"] = {int(token): bias for token, bias in self.logit_bias.items()}
        values["seed"] = None if self.seed is None else self.seed + choice
        return Sampling(**values)


@dataclass(frozen=True, slots=True)
class Request:
    """Has either messages or prompts."""

    options: Options
    messages: tuple[Message, ...] = ()
    prompts: tuple[str | tuple[int, ...], ...] = ()
    tools: tuple[str, ...] = ()
    """Those that the model may call."""
    logprobs: int | None = None
    """The number of alternatives to report with each token's log probability."""
    model: str = ""
    """It selects an expert, if it is the name of one."""
    switches: Switches = field(default_factory=dict)

    def __post_init__(self) -> None:
        if self.options.limit == 0 and not self.echoes:
            raise SchemaError("max_tokens", "must be at least 1 unless a prompt is echoed")

    @property
    def echoes(self) -> bool:
        return bool(self.prompts) and self.options.echo


def chat_request(body: dict[str, Any]) -> Request:
    """Raises SchemaError."""
    items = body.get("messages")
    items = items if isinstance(items, list) else []
    messages = with_one_system([_message(item, f"messages[{at}]") for at, item in enumerate(items)])
    if not messages:
        raise SchemaError("messages", "must be a list of at least one message")
    scoring = _decode_known(_ChatScoring, body)
    logprobs = scoring.top_logprobs if scoring.logprobs else None
    return Request(
        _options(body),
        messages=messages,
        tools=_tools(body),
        logprobs=logprobs,
        model=_model(body),
        switches=_switches(body),
    )


def text_request(body: dict[str, Any]) -> Request:
    """Raises SchemaError."""
    options = _options(body)
    prompt = body.get("prompt")
    is_batch = isinstance(prompt, list) and not (prompt and isinstance(prompt[0], int))
    prompts = decode(cast("Any", _Prompts), prompt if is_batch else [prompt], "prompt")
    if len(prompts) * options.n > _CHOICES_MAX:
        raise SchemaError("n", f"a request may have at most {_CHOICES_MAX} choices in total")
    if _tools(body):
        raise SchemaError("tools", "can be offered only to /v1/chat/completions")
    top = body.get("logprobs")
    logprobs = None if top is None or top is False else decode(cast("Any", _Top), top, "logprobs")
    return Request(options, prompts=prompts, logprobs=logprobs, model=_model(body))


def _model(body: dict[str, Any]) -> str:
    return name if isinstance(name := body.get("model"), str) else ""


_Effort: TypeAlias = Literal["none", "minimal", "low", "medium", "high", "xhigh", "max"]


@dataclass(frozen=True, slots=True)
class _Switches:
    """Other keys could replace the template itself, or its other arguments."""

    enable_thinking: bool | None = None
    thinking: bool | None = None
    reasoning_effort: _Effort | None = None


def _switches(body: dict[str, Any]) -> Switches:
    outer = _decode_known(_Switches, body | {"thinking": None})
    inner = decode(_Switches, body.get("chat_template_kwargs") or {}, "chat_template_kwargs")
    pairs = (pair for each in (outer, inner) for pair in dataclasses.asdict(each).items())
    found = {name: value for name, value in pairs if value is not None}
    return {"enable_thinking": False} | found if outer.reasoning_effort == "none" else found


@dataclass(frozen=True, slots=True)
class _ChatScoring:
    logprobs: bool = False
    top_logprobs: _Top = 0

    def __post_init__(self) -> None:
        if self.top_logprobs and not self.logprobs:
            raise SchemaError("top_logprobs", "requires `logprobs: true`")


@dataclass(frozen=True, slots=True)
class _Part:
    type: Literal["text"]
    text: _Text


@dataclass(frozen=True, slots=True)
class _Message:
    role: Literal["system", "developer", "user", "assistant", "tool"]
    content: _Text
    reasoning_content: _Text = ""
    reasoning: _Text = ""
    tool_call_id: str = ""


def _message(item: Any, path: str) -> Message:
    calls = []
    if isinstance(item, dict) and item.get("role") == "assistant":
        calls = _list(item.get("tool_calls"), f"{path}.tool_calls")
        if item.get("content") is None:
            item = item | {"content": ""}
    if isinstance(item, dict) and isinstance(item.get("content"), list):
        parts = (_part(part, f"{path}.content") for part in item["content"])
        item = item | {"content": "\n".join(parts)}
    message = _decode_known(_Message, item, path)
    try:
        return Message(
            "system" if message.role == "developer" else message.role,
            message.content,
            reasoning=message.reasoning_content or message.reasoning,
            tool_calls=tuple(map(call_in, calls)),
            tool_call_id=message.tool_call_id,
        )
    except (RowError, RecursionError) as error:
        raise SchemaError(f"{path}.tool_calls", str(error)) from error


def _part(part: Any, path: str) -> str:
    if isinstance(part, dict) and part.get("type") not in (None, "text"):
        raise SchemaError(path, "images, audio and files are not supported, only text")
    return _decode_known(_Part, part, path).text


def _tools(body: dict[str, Any]) -> tuple[str, ...]:
    choice = body.get("tool_choice")
    items = _list(body.get("tools"), "tools")
    if choice not in (None, "auto", "none"):
        raise SchemaError("tool_choice", "forcing a call is not supported: use 'auto' or 'none'")
    for item in items:
        function = item.get("function") if isinstance(item, dict) else None
        if not (isinstance(function, dict) and isinstance(function.get("name"), str)):
            raise SchemaError("tools", "each must be a function with a name")
    try:
        return () if choice == "none" else tools_in(items)
    except (RowError, RecursionError) as error:
        raise SchemaError("tools", str(error)) from error


def _list(value: Any, path: str) -> list[Any]:
    if not isinstance(value, list | None):
        raise SchemaError(path, "must be a list")
    return value or []


def _options(body: dict[str, Any]) -> Options:
    for name, neutral in _UNSUPPORTED.items():
        if body.get(name) not in (None, *neutral):
            raise SchemaError(name, "is not supported")
    if isinstance(body.get("stop"), str):
        body = body | {"stop": [body["stop"]]}
    body = {"repetition_penalty": body.get("repeat_penalty")} | body  # llama.cpp's name
    given = [each.name for each in dataclasses.fields(Sampling) if body.get(each.name) is not None]
    return _decode_known(Options, body | {"given": given})


def _decode_known(shape: type[T], data: Any, path: str = "") -> T:
    """Decode an object without its unknown keys and nulls."""
    if not isinstance(data, dict):
        raise SchemaError(path, "must be an object")
    names = (item.name for item in dataclasses.fields(cast("Any", shape)))
    return decode(shape, {name: data[name] for name in names if data.get(name) is not None}, path)
