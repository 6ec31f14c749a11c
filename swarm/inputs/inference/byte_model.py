"""Murmura's built-in models, whose tokens are bytes."""

from __future__ import annotations

import codecs
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import torch
from torch import Tensor, nn

from murmura.swarm.inputs.data.sequences import END_OF_FILE
from murmura.swarm.inputs.inference.model import LanguageModel, Session
from murmura.swarm.runtime.hosting.device import device_of

_LENGTH_MAX: Final = 16_384
"""Bounds a request. The model itself sees only a short window of the text."""


def byte_model(open_session: Callable[[], Session]) -> LanguageModel:
    """The sessions must accept text that is longer than the model's context."""
    return LanguageModel(
        codec=_ByteCodec(),
        open_session=open_session,
        context=_LENGTH_MAX,
        vocabulary=256,
        stops=frozenset(END_OF_FILE),
    )


class WindowSession:
    """Recomputes the last `context` bytes for each new one."""

    step = None

    def __init__(self, module: nn.Module, context: int) -> None:
        self._module = module
        self._context = context
        self._window: list[int] = []

    def feed(self, tokens: Sequence[int]) -> Tensor:
        self._window = [*self._window, *tokens][-self._context :]
        ids = torch.tensor([self._window], dtype=torch.uint8, device=device_of(self._module))
        with torch.no_grad():
            logits: Tensor = self._module(ids)
        return logits[0, -1]

    def feed_each(self, tokens: Sequence[int]) -> Tensor:
        return torch.stack([self.feed([token]) for token in tokens])

    def close(self) -> None:
        self._window = []


class _ByteCodec:
    def encode(self, text: str, *, add_special_tokens: bool) -> list[int]:
        return list(text.encode("utf-8", "replace") or END_OF_FILE)

    def decoder(self, prompt: Sequence[int]) -> _ByteDecoder:
        return _ByteDecoder()

    def decode(self, tokens: Sequence[int]) -> str:
        return bytes(tokens).decode("utf-8", "replace")

    def token_bytes(self, token: int) -> bytes:
        return bytes([token])

    def showing(self, markups: Iterable[Sequence[str]]) -> _ByteCodec:
        return self


class _ByteDecoder:
    def __init__(self) -> None:
        self._utf8 = codecs.getincrementaldecoder("utf-8")("replace")

    def step(self, token: int) -> str:
        return self._utf8.decode(bytes([token]))

    def flush(self) -> str:
        return self._utf8.decode(b"", final=True)
