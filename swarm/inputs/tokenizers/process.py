"""Tokenizes a run's data in a child process with limited memory and CPU time.

A tokenizer contains regular expressions, whose cost on a given text cannot be predicted.
Requests and answers are lines of JSON; the first request is the tokenizer itself.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import weakref
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from murmura.protocols.errors import DataError
from murmura.swarm.runtime.system.memory_cap import cap_memory, single_threaded_environment
from murmura.swarm.runtime.system.tether import tethered_group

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
_COMMAND: Final = (sys.executable, "-P", "-m", "murmura.swarm.inputs.tokenizers.process")


class Encoded(NamedTuple):
    ids: list[int]
    offsets: list[list[int]]
    """Each token's start and end in the text, if they were asked for."""


class TokenizerProcess:
    """The process starts with the first text, and ends with `close` or this object. One thread at a time."""

    def __init__(self, tokenizer: Tokenizer) -> None:
        self._tokenizer = tokenizer
        self._process: subprocess.Popen[bytes] | None = None

    def close(self) -> None:
        if self._process is not None:
            _end(self._process)
            self._process = None

    def encode(self, texts: Sequence[str], *, offsets: bool = False) -> list[Encoded]:
        """Tokenize without adding special tokens. Raises DataError."""
        requests: list[object] = [[texts, offsets]]
        if self._process is None:
            self._process = subprocess.Popen(
                _COMMAND,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                env=single_threaded_environment() | {"RAYON_NUM_THREADS": str(_threads())},
                process_group=tethered_group(),
            )
            weakref.finalize(self, _end, self._process)
            tokenizer = self._tokenizer
            requests.insert(0, [tokenizer.to_str(), tokenizer.encode_special_tokens, _RESERVE_S])
        process = self._process
        assert process.stdin is not None
        assert process.stdout is not None
        with suppress(BrokenPipeError):
            process.stdin.writelines(json.dumps(each).encode() + b"\n" for each in requests)
            process.stdin.flush()
        if (line := process.stdout.readline()).endswith(b"\n"):
            answer = json.loads(line)
        elif process.wait() == -signal.SIGPROF:
            answer = "it takes far more time than any real tokenizer"
        else:
            answer = f"it crashed, or needs more than {_MEMORY_MAX >> 30} GiB"
        if isinstance(answer, str):
            self.close()
            raise DataError(f"the model's tokenizer cannot be used on this data: {answer}")
        return [Encoded(*each) for each in answer]


def _threads() -> int:
    """The operator's environment may only lower the count, because each thread takes memory."""
    wanted = os.environ.get("RAYON_NUM_THREADS", "")
    count = int(wanted) if wanted.isdecimal() else 0
    return min(count or os.cpu_count() or 1, _THREADS_MAX)


def _end(process: subprocess.Popen[bytes]) -> None:
    with suppress(BrokenPipeError), process:
        process.kill()


def main() -> None:
    """Answer until the input ends."""
    cap_memory(_MEMORY_MAX)
    from tokenizers import Tokenizer

    serialized, split_special, reserve_s = json.loads(sys.stdin.readline())
    signal.setitimer(signal.ITIMER_PROF, reserve_s)
    tokenizer = Tokenizer.from_str(serialized)
    tokens_left = _RESERVE_TOKENS
    tokenizer.encode_special_tokens = split_special
    for line in sys.stdin:
        texts, offsets = json.loads(line)
        left_s = min(reserve_s, signal.getitimer(signal.ITIMER_PROF)[0])
        signal.setitimer(signal.ITIMER_PROF, left_s + _BYTE_S * len(line) + _TEXT_S * len(texts))
        answer: object = f"it produces more than {_BYTE_TOKENS} tokens per byte"
        try:
            encoded = tokenizer.encode_batch(texts, add_special_tokens=False)
        except Exception as error:  # noqa: BLE001 - the library raises nothing narrower
            answer = ascii(str(error)[:200])
        else:
            tokens_left += _BYTE_TOKENS * len(line) - sum(map(len, encoded))
            if tokens_left >= 0:
                answer = [[each.ids, each.offsets if offsets else []] for each in encoded]
        sys.stdout.write(json.dumps(answer) + "\n")
        sys.stdout.flush()


if __name__ == "__main__":
    main()
