"""A tokenizer as a `swarm.inputs.inference.model.Codec`.

Text streams through `DecodeStream`. `TextStreamer` would hold punctuation back until the next
space, so generation would run past stop sequences.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_INCOMPLETE: Final = "\N{REPLACEMENT CHARACTER}"
_HELD_MAX: Final = 32
"""Tokens without a complete character, after which the bytes count as invalid."""


@dataclass(frozen=True, slots=True)
class TokenCodec:
    tokenizer: Tokenizer
    start: int
    """The token that stands for an empty prompt."""
    skip_special_tokens: bool = True
    shown: Mapping[int, str] = field(default_factory=dict)
    """The special tokens that decoders keep anyway."""

    def encode(self, text: str, *, add_special_tokens: bool) -> list[int]:
        valid = text.encode("utf-8", "replace").decode()
        # Unlike `encode`, this releases the GIL.
        (found,) = self.tokenizer.encode_batch([valid], add_special_tokens=add_special_tokens)
        return found.ids or [self.start]

    def decode(self, tokens: Sequence[int]) -> str:
        return str(self.tokenizer.decode(tokens, skip_special_tokens=self.skip_special_tokens))

    def decoder(self, prompt: Sequence[int]) -> _TokenDecoder:
        return _TokenDecoder(self, prompt)

    def token_bytes(self, token: int) -> bytes:
        # Some decoders strip a space that opens the text, so decode the token twice in a row.
        once = self.tokenizer.decode([token], False)
        twice = self.tokenizer.decode([token] * 2, False)
        if _INCOMPLETE not in once:
            return str(twice.removeprefix(once) or once).encode()
        name = str(self.tokenizer.id_to_token(token))
        if fallback := re.fullmatch("<0x([0-9A-F]{2})>", name):
            return bytes.fromhex(fallback[1])
        alphabet = _byte_alphabet()
        return (
            bytes(map(alphabet.__getitem__, name))
            if alphabet.keys() >= set(name)
            else str(once).encode()
        )

    def showing(self, markups: Iterable[Sequence[str]]) -> TokenCodec:
        added = self.tokenizer.get_added_tokens_decoder()
        special = {token: each.content for token, each in added.items() if each.special}
        used = [markup for markup in markups if any(text in markup[0] for text in special.values())]
        markers = " ".join(marker for markup in used for marker in markup)
        shown = {token: text for token, text in special.items() if text in markers}
        return replace(self, shown={**self.shown, **shown})


@functools.cache
def _byte_alphabet() -> dict[str, int]:
    """Map the characters in the tokens of a byte-level tokenizer to their bytes."""
    from transformers.convert_slow_tokenizer import bytes_to_unicode

    return {character: byte for byte, character in bytes_to_unicode().items()}


class _TokenDecoder:
    def __init__(self, codec: TokenCodec, prompt: Sequence[int]) -> None:
        self._codec = codec
        self._restart(prompt)

    def step(self, token: int) -> str:
        if marker := self._codec.shown.get(token):
            return (self.flush() if self._held else "") + marker
        self._held.append(token)
        try:
            text: str | None = self._stream.step(self._codec.tokenizer, token)
        except Exception:  # noqa: BLE001 - raised bare if invalid bytes change the preceding text
            return self.flush()
        if text is None:
            return self.flush() if len(self._held) >= _HELD_MAX else ""
        self._held.clear()
        return text

    def flush(self) -> str:
        held = self._held
        self._restart(held)
        return self._codec.decode(held) if held else ""

    def _restart(self, before: Sequence[int]) -> None:
        """Start after the last whole character: some decoders strip a space that opens the text."""
        from tokenizers.decoders import DecodeStream

        recent = list(before[-_HELD_MAX:])
        spans = (recent[at:end] for end in range(len(recent), 0, -1) for at in reversed(range(end)))
        whole = (
            ids for ids in spans if _INCOMPLETE not in (self._codec.decode(ids) or _INCOMPLETE)
        )
        self._stream = DecodeStream(next(whole, []), self._codec.skip_special_tokens)
        self._held: list[int] = []
