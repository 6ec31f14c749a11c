"""Generate the responses of OpenAI's API."""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, Sequence
from typing import Any

from murmura.node.host.clock import unix_s
from murmura.node.serving.requests import Request
from murmura.node.serving.scheduler import next_piece
from murmura.swarm.inference.completion import Completion


class Reply:
    """The response to one request, whole or in chunks. Choices are generated one after another."""

    def __init__(self, request: Request, completions: Sequence[Completion], model: str) -> None:
        self._request, self._completions = request, completions
        self._is_chat = bool(request.messages)
        kind = "chat.completion.chunk" if request.options.stream else "chat.completion"
        self._head = {
            "id": f"{'chatcmpl' if self._is_chat else 'cmpl'}-{secrets.token_hex(12)}",
            "object": kind if self._is_chat else "text_completion",
            "created": int(unix_s()),
            "model": model,
        }

    async def whole(self) -> dict[str, Any]:
        choices = []
        for index, completion in enumerate(self._completions):
            text = self._request.echo(index)
            while not completion.finish_reason:
                text += await next_piece(completion)
            message = {"role": "assistant", "content": text, "refusal": None}
            choices.append(self._choice(index, "message", message, completion.finish_reason))
        return self._body(choices) | {"usage": self._usage()}

    async def chunks(self) -> AsyncGenerator[dict[str, Any]]:
        """The first chunk follows the first token, so it fails if the model is unavailable."""
        for index, completion in enumerate(self._completions):
            first = self._request.echo(index) + await next_piece(completion)
            yield self._chunk(index, {"role": "assistant", "content": first})
            while not completion.finish_reason:
                if piece := await next_piece(completion):
                    yield self._chunk(index, {"content": piece})
            yield self._chunk(index, {}, completion.finish_reason)
        if self._request.options.stream_options.get("include_usage"):
            yield self._body([]) | {"usage": self._usage()}

    def _chunk(
        self, index: int, delta: dict[str, Any], reason: str | None = None
    ) -> dict[str, Any]:
        return self._body([self._choice(index, "delta", delta, reason)])

    def _body(self, choices: list[dict[str, Any]]) -> dict[str, Any]:
        steps = (f"step-{c.step}" for c in reversed(self._completions) if c.step is not None)
        return self._head | {"system_fingerprint": next(steps, None), "choices": choices}

    def _choice(
        self, index: int, key: str, message: dict[str, Any], reason: str | None
    ) -> dict[str, Any]:
        content = {key: message} if self._is_chat else {"text": message.get("content", "")}
        return {"index": index, **content, "logprobs": None, "finish_reason": reason}

    def _usage(self) -> dict[str, int]:
        prompt = sum(len(each.prompt) for each in self._completions[:: self._request.options.n])
        generated = sum(len(each.tokens) for each in self._completions)
        return {
            "prompt_tokens": prompt,
            "completion_tokens": generated,
            "total_tokens": prompt + generated,
        }
