"""Generate the responses of OpenAI's API."""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from murmura.node.http.completions.choices import Choice, Piece
from murmura.node.http.completions.logprobs import Logprobs
from murmura.node.http.completions.requests import Request
from murmura.node.http.completions.scheduler import next_piece
from murmura.node.machine.host.clock import unix_s
from murmura.swarm.inputs.data.chat.adapt import ID_LENGTH
from murmura.swarm.inputs.data.examples.example import ToolCall
from murmura.swarm.inputs.inference.replies import Delta


class Reply:
    """The response to one request, whole or in chunks. Choices are generated one after another."""

    def __init__(self, request: Request, choices: Sequence[Choice], model: str) -> None:
        self._request = request
        self._choices = choices
        self._completions = [choice.completion for choice in choices]
        self._is_chat = bool(request.messages)
        kind = "chat.completion.chunk" if request.options.stream else "chat.completion"
        self._head = {
            "id": f"{'chatcmpl' if self._is_chat else 'cmpl'}-{secrets.token_hex(12)}",
            "object": kind if self._is_chat else "text_completion",
            "created": int(unix_s()),
            "model": model,
        }

    async def whole(self) -> dict[str, Any]:
        found = []
        for index, choice in enumerate(self._choices):
            pieces = []
            while not choice.completion.finish_reason:
                pieces.append(await next_piece(choice))
            whole = _joined(pieces)
            empty = {
                "role": "assistant",
                "content": None if whole.delta.calls else "",
                "refusal": None,
            }
            message = empty | _fields(whole.delta, numbered=False)
            found.append(
                self._choice(index, "message", message, whole.logprobs, _reason(choice, whole))
            )
        return self._body(found) | {"usage": self._usage()}

    async def chunks(self) -> AsyncGenerator[dict[str, Any]]:
        """The first chunk follows the first token, so it fails if the model is unavailable."""
        for index, choice in enumerate(self._choices):
            opening = {"role": "assistant", "content": ""}
            while not choice.completion.finish_reason:
                piece = await next_piece(choice)
                delta = opening | _fields(piece.delta, numbered=True)
                opening = {}
                if delta or any((piece.logprobs or {}).values()):
                    yield self._body([self._choice(index, "delta", delta, piece.logprobs, None)])
            yield self._body([self._choice(index, "delta", {}, None, _reason(choice, piece))])
        if self._request.options.stream_options.get("include_usage"):
            yield self._body([]) | {"usage": self._usage()}

    def _body(self, choices: list[dict[str, Any]]) -> dict[str, Any]:
        steps = (f"step-{c.step}" for c in reversed(self._completions) if c.step is not None)
        return self._head | {"system_fingerprint": next(steps, None), "choices": choices}

    def _choice(
        self,
        index: int,
        key: str,
        message: dict[str, Any],
        logprobs: Logprobs | None,
        reason: str | None,
    ) -> dict[str, Any]:
        content: dict[str, Any] = (
            {key: message} if self._is_chat else {"text": message.get("content", "")}
        )
        if expert := self._completions[index].expert:
            content["expert"] = expert
        return {"index": index, **content, "logprobs": logprobs, "finish_reason": reason}

    def _usage(self) -> dict[str, int]:
        prompt = sum(len(each.prompt) for each in self._completions[:: self._request.options.n])
        generated = sum(len(each.tokens) for each in self._completions)
        return {
            "prompt_tokens": prompt,
            "completion_tokens": generated,
            "total_tokens": prompt + generated,
        }


def _joined(pieces: Sequence[Piece]) -> Piece:
    deltas = [piece.delta for piece in pieces]
    parts = [p.logprobs for p in pieces if p.logprobs]
    content = "".join(d.content for d in deltas)
    reasoning = "".join(d.reasoning for d in deltas)
    keys = parts[0] if parts else ()
    logprobs = {key: [item for part in parts for item in part[key]] for key in keys}
    return Piece(Delta(content, reasoning, deltas[-1].calls), logprobs or None)


def _reason(choice: Choice, last: Piece) -> str | None:
    return "tool_calls" if last.delta.calls else choice.completion.finish_reason


def _fields(delta: Delta, *, numbered: bool) -> dict[str, Any]:
    """Return the keys of a message that are not empty."""
    calls = [
        _call(call) | ({"index": at} if numbered else {}) for at, call in enumerate(delta.calls)
    ]
    fields = {"content": delta.content, "reasoning_content": delta.reasoning, "tool_calls": calls}
    return {key: value for key, value in fields.items() if value}


def _call(call: ToolCall) -> dict[str, Any]:
    function = {"name": call.name, "arguments": call.arguments}
    return {
        "id": secrets.token_hex(ID_LENGTH)[:ID_LENGTH],
        "type": "function",
        "function": function,
    }
