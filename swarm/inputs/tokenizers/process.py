"""Tokenizes a run's data in a child process with limited memory and CPU time.

A tokenizer contains regular expressions, whose cost on a given text cannot be predicted.
The first request is the tokenizer itself.
"""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple

from murmura.protocols.errors import DataError
from murmura.swarm.runtime.system.bounded_child import (
    OUT_OF_TIME,
    BoundedChild,
    Parent,
    allow_cpu_time,
    cpu_seconds_left,
)

if TYPE_CHECKING:
    from tokenizers import Tokenizer

_MEMORY_MAX: Final = 2 << 30
_RESERVE_S: Final = 30.0
_BYTE_S: Final = 50e-6
_TEXT_S: Final = 1e-3
"""CPU time that each byte and text adds to the reserve. Real tokenizers take about 1 microsecond per byte."""
_BYTE_TOKENS: Final = 4
_RESERVE_TOKENS: Final = 1 << 16
_THREADS_MAX: Final = 8
_TOKENS = b"t"
_PROBLEM = b"p"
_COMMAND: Final = (sys.executable, "-P", "-m", "murmura.swarm.inputs.tokenizers.process")


class Encoded(NamedTuple):
    ids: list[int]
    offsets: list[list[int]]
    """Each token's start and end in the text, if they were asked for."""


class TokenizerProcess:
    """The process starts with the first text, and ends with `close` or this object. One thread at a time."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._child: BoundedChild | None = None

    def close(self) -> None:
        if self._child is not None:
            self._child.close()
            self._child = None

    def encode(self, texts: Sequence[str], *, offsets: bool = False) -> list[Encoded]:
        """Tokenize without adding special tokens. Raises DataError."""
        if self._child is None:
            self._child = BoundedChild(_COMMAND, {"RAYON_NUM_THREADS": str(_threads())})
            tokenizer = self._tokenizer
            self._child.send([tokenizer.to_str(), tokenizer.encode_special_tokens, _RESERVE_S])
        self._child.send([texts, offsets])
        kind, text = self._child.receive() or (_PROBLEM, _exit_problem(self._child.exit_code()))
        if kind == _PROBLEM:
            self.close()
            raise DataError(f"the model's tokenizer cannot be used on this data: {text}")
        return [Encoded(*each) for each in json.loads(text)]


def _exit_problem(code: int) -> str:
    if code == OUT_OF_TIME:
        return "it takes far more time than any real tokenizer"
    return f"it crashed, or needs more than {_MEMORY_MAX >> 30} GiB"


def _threads() -> int:
    """The operator's environment may only lower the count, because each thread takes memory."""
    wanted = os.environ.get("RAYON_NUM_THREADS", "")
    count = int(wanted) if wanted.isdecimal() else 0
    return min(count or os.cpu_count() or 1, _THREADS_MAX)


def main() -> None:
    """Answer until the input ends."""
    parent = Parent(_MEMORY_MAX)
    from tokenizers import Tokenizer

    requests = parent.requests()
    (serialized, split_special, reserve_s), _ = next(requests)
    allow_cpu_time(reserve_s)
    tokenizer = Tokenizer.from_str(serialized)
    tokens_left = _RESERVE_TOKENS
    tokenizer.encode_special_tokens = split_special
    for (texts, offsets), size in requests:
        allow_cpu_time(min(reserve_s, cpu_seconds_left()) + _BYTE_S * size + _TEXT_S * len(texts))
        try:
            encoded = tokenizer.encode_batch(texts, add_special_tokens=False)
        except Exception as error:  # noqa: BLE001 - the library raises nothing narrower
            parent.answer(_PROBLEM, ascii(str(error)[:200]))
            continue
        tokens_left += _BYTE_TOKENS * size - sum(map(len, encoded))
        if tokens_left < 0:
            parent.answer(_PROBLEM, f"it produces more than {_BYTE_TOKENS} tokens per byte")
        else:
            rows = [[each.ids, each.offsets if offsets else []] for each in encoded]
            parent.answer(_TOKENS, json.dumps(rows))


if __name__ == "__main__":
    main()
