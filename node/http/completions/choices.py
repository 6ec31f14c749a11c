"""One of a request's answers, generated token by token. Calls block."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import Final, Protocol

from murmura.node.http.completions.logprobs import Logprobs, TextLogprobs, chat_logprobs
from murmura.node.http.completions.requests import Request
from murmura.swarm.inputs.inference.completion import Completion, chat_text
from murmura.swarm.inputs.inference.model import LanguageModel, RequestError
from murmura.swarm.inputs.inference.replies import Delta, ReplyParser

_TEXT_TOKENS: Final = 16
"""OpenAI's default `max_tokens` for `/v1/completions`."""
_SCORES_MAX: Final = 1 << 20
"""Log probabilities in one response. Each takes a few hundred bytes until it is sent."""


@dataclass(frozen=True, slots=True)
class Piece:
    delta: Delta
    logprobs: Logprobs | None = None


class Choice(Protocol):
    completion: Completion

    def advance(self) -> Piece:
        """Compute the next part of an unfinished completion, which may be empty."""


def choices_of(request: Request, model: LanguageModel) -> list[Choice]:
    """Tokenize, and return `n` choices per prompt. Raises RequestError."""
    model = model.routed(request.messages, request.model).switched(request.switches)
    if "repetition_penalty" in request.options.given:
        model = model.without_repetition_penalty()
    choices = (_chat_choices if request.messages else _text_choices)(request, model)
    if request.logprobs is not None:
        completions = [choice.completion for choice in choices]
        tokens = sum(each.limit + request.echoes * len(each.prompt) for each in completions)
        if tokens * (request.logprobs + 1) > _SCORES_MAX:
            raise RequestError(
                f"a response may have at most {_SCORES_MAX:,} log probabilities:"
                " set a lower max_tokens, or send fewer prompts"
            )
    return choices


def _chat_choices(request: Request, model: LanguageModel) -> list[Choice]:
    options = request.options
    tools = request.tools if model.calls else ()
    if model.calls is None and any(m.tool_calls or m.role == "tool" for m in request.messages):
        raise RequestError("the messages have tool calls, which this model's chat format lacks")
    text = chat_text(model, request.messages, tools)
    prompt = model.codec.encode(text, add_special_tokens=model.render is None)
    complete = partial(
        Completion, max_tokens=options.limit, stop=options.stop, logprobs=request.logprobs
    )
    return [
        _ChatChoice(
            complete(model, prompt, options.sampling(index, model.sampling)),
            model,
            request,
            ReplyParser(text, model.calls, tools) if model.render else None,
        )
        for index in range(options.n)
    ]


def _text_choices(request: Request, model: LanguageModel) -> list[Choice]:
    options = request.options
    complete = partial(
        Completion,
        max_tokens=_TEXT_TOKENS if options.limit is None else options.limit,
        stop=options.stop,
        logprobs=request.logprobs,
        scores_prompt=request.echoes,
    )
    encode = partial(model.codec.encode, add_special_tokens=True)
    return [
        _TextChoice(
            complete(model, tokens, options.sampling(index, model.sampling)), model, request, prompt
        )
        for prompt in request.prompts
        for tokens in [encode(prompt) if isinstance(prompt, str) else prompt]
        for index in range(options.n)
    ]


@dataclass(slots=True)
class _ChatChoice:
    completion: Completion
    model: LanguageModel
    request: Request
    parser: ReplyParser | None

    def advance(self) -> Piece:
        text = next(self.completion)
        reason = self.completion.finish_reason
        delta = Delta(text)
        if self.parser:
            delta = self.parser.push(text, final=bool(reason), truncated=reason == "length")
        if not self.request.options.parallel_tool_calls:
            delta = replace(delta, calls=delta.calls[:1])
        scores = [s for s in self.completion.scores[-1:] if s.token not in self.model.stops]
        wanted = self.request.logprobs is not None
        return Piece(delta, chat_logprobs(self.model.codec, scores) if wanted else None)


class _TextChoice:
    def __init__(
        self,
        completion: Completion,
        model: LanguageModel,
        request: Request,
        prompt: str | tuple[int, ...],
    ) -> None:
        self.completion = completion
        self._codec = model.codec
        self._logprobs = None if request.logprobs is None else TextLogprobs(model.codec)
        self._echo = prompt if request.echoes else None
        """None once it is sent."""

    def advance(self) -> Piece:
        completion = self.completion
        logprobs = self._logprobs
        text = next(completion)
        if not (completion.tokens or completion.finish_reason):  # still scoring the prompt
            return Piece(Delta())
        echo = self._echo
        self._echo = None
        if isinstance(echo, tuple):
            echo = self._codec.decode(echo)
        delta = Delta((echo or "") + text)
        if logprobs is None:
            return Piece(delta)
        first = completion.prompt[0]
        scores = completion.prompt_scores
        before = {} if echo is None else logprobs.of_prompt(echo, first, scores)
        found = logprobs.of_answer(completion.scores[-1:])
        return Piece(delta, {key: before.get(key, []) + found[key] for key in found})
