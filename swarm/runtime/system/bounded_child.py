"""A child process that handles untrusted input, within limits on its memory and CPU time.

Its parent sends requests as lines of JSON, and reads answers as frames with a kind and a length.
`concurrent.futures` and `multiprocessing` would unpickle what a compromised child returns.
"""

from __future__ import annotations

import json
import os
import signal
import struct
import subprocess
import sys
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from murmura.swarm.runtime.system.memory_cap import cap_memory, single_threaded_environment
from murmura.swarm.runtime.system.tether import tethered_group

OUT_OF_TIME: Final = -signal.SIGPROF
"""The exit code of a child that has used up its CPU time."""
_HEADER: Final = struct.Struct("<cI")


class BoundedChild:
    """The parent's side. The process ends with `close` or this object. One thread at a time."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str] = {}) -> None:
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env={**single_threaded_environment(), **environment},
            process_group=tethered_group(),
        )
        self.pid = self._process.pid
        self.close = weakref.finalize(self, _end, self._process)

    def send(self, request: object) -> None:
        """Do nothing if the child has ended, which `receive` reports."""
        assert self._process.stdin is not None
        with suppress(BrokenPipeError):
            self._process.stdin.write(json.dumps(request).encode() + b"\n")
            self._process.stdin.flush()

    def receive(self) -> tuple[bytes, str] | None:
        """Return the next answer's kind and text; None if the child has ended."""
        assert self._process.stdout is not None
        header = self._process.stdout.read(_HEADER.size)
        if len(header) < _HEADER.size:
            return None
        kind, size = _HEADER.unpack(header)
        content = self._process.stdout.read(size)
        return (kind, content.decode()) if len(content) == size else None

    def exit_code(self) -> int:
        """Wait for the child to end."""
        return self._process.wait()


class Parent:
    """The child's side. Creating it limits this process's memory, and takes over its stdout."""

    def __init__(self, memory_bytes: int) -> None:
        cap_memory(memory_bytes)
        self._answers = os.fdopen(os.dup(1), "wb")
        os.dup2(2, 1)  # keep library output out of the answers

    def requests(self) -> Iterator[tuple[Any, int]]:
        """Yield each request and its size in bytes, until the input ends."""
        for line in sys.stdin.buffer:
            yield json.loads(line), len(line)
            self._answers.flush()

    def answer(self, kind: bytes, text: str) -> None:
        """`kind` is one byte. The answer may wait in a buffer until the next request is due."""
        content = text.encode("utf-8", "replace")
        self._answers.write(_HEADER.pack(kind, len(content)) + content)


def allow_cpu_time(seconds: float) -> None:
    """End this process with `OUT_OF_TIME` after this much further CPU time."""
    signal.setitimer(signal.ITIMER_PROF, seconds)


def cpu_seconds_left() -> float:
    return signal.getitimer(signal.ITIMER_PROF)[0]


def _end(process: subprocess.Popen[bytes]) -> None:
    with suppress(BrokenPipeError), process:
        process.kill()
