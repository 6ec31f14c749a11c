"""Parses documents in a restricted subprocess, since they may be damaged or malicious.

The process has memory and per-file time limits, and may not use the network, run programs or write.
`murmura config data` and each training node start it for the first such file and stop it after the last.

Each request is a line of JSON. Responses are frames, prefixed with their kind and length.
"""

from __future__ import annotations

import errno
import json
import logging
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import IO, Any, BinaryIO, Final, TypeAlias
from zipfile import BadZipFile

from murmura.swarm.inputs.data.errors import ParserUnavailableError, UnreadableError
from murmura.swarm.inputs.data.formats import opened
from murmura.swarm.inputs.data.parsers import READERS
from murmura.swarm.inputs.data.row_parsers import ROW_READERS
from murmura.swarm.runtime.system.memory_cap import cap_memory, single_threaded_environment
from murmura.swarm.runtime.system.tether import tethered_group

MEMORY_MAX: Final = 1 << 30
"""Bytes. The largest real documents need a few hundred megabytes."""
FILE_CPU_S: Final = 600.0
"""CPU time per file. 1,000 pages take a minute on a slow machine; no known valid file needs more."""
_COMMAND: Final = (sys.executable, "-P", "-m", "murmura.swarm.inputs.data.parser_process")
_FRAME: Final = struct.Struct("<cI")
_TEXT = b"t"
_END = b"e"
_PROBLEM = b"p"
_UNAVAILABLE = b"u"
_CRASHES: Final = (signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT, signal.SIGFPE)
"""How a file's content can end a native library."""
_FORBIDDEN: Final = (
    "socket.",
    "subprocess.",
    "os.system",
    "os.exec",
    "os.fork",
    "os.spawn",
    "os.posix_spawn",
)

Reader: TypeAlias = Callable[[BinaryIO, str, str], Iterator[str]]
"""Takes a file, its encoding and a column."""


class Parser:
    """The parent's side. A context manager, for one thread at a time.

    Args:
      module: is run in place of this one, and passes its own readers to `main`.
    """

    def __init__(self, module: str = "") -> None:
        self._command = (*_COMMAND[:-1], module) if module else _COMMAND
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Parser:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._end()

    def pieces(
        self, path: Path, form: str, *, encoding: str = "", column: str = ""
    ) -> Generator[str]:
        """Yield the text of one file. Stopping early ends the process; the next file starts a new one.

        Raises UnreadableError.
        """
        process = self._process or self._start()
        assert process.stdin is not None
        assert process.stdout is not None
        request = [str(path.absolute()), form, encoding, column]
        whole = False
        try:
            process.stdin.write(json.dumps(request).encode() + b"\n")
            process.stdin.flush()
            while (frame := _read_frame(process.stdout)) is not None:
                kind, content = frame
                if kind == _TEXT:
                    yield content.decode()
                    continue
                whole = True
                if kind == _PROBLEM:
                    raise UnreadableError(content.decode())
                if kind == _UNAVAILABLE:
                    raise ParserUnavailableError(content.decode())
                return
            raise _exit_problem(process.wait())
        except BrokenPipeError as error:
            raise _exit_problem(process.wait()) from error
        finally:
            if not whole:
                self._end()

    def _start(self) -> subprocess.Popen[bytes]:
        self._process = subprocess.Popen(
            self._command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            env=single_threaded_environment(),
            process_group=tethered_group(),
        )
        return self._process

    def _end(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.communicate()
            self._process = None


def _exit_problem(code: int) -> UnreadableError:
    if code == -signal.SIGPROF:
        return UnreadableError(f"takes more than {FILE_CPU_S / 60:.0f} minutes to read")
    if -code in _CRASHES:
        return UnreadableError(
            f"crashed the parser (code {code}): it is damaged, or takes more than {MEMORY_MAX >> 30} GiB"
        )
    if code == -signal.SIGKILL:
        return ParserUnavailableError(
            "was not read: the parser was killed, probably for lack of memory"
        )
    return ParserUnavailableError(
        f"was not read: the parser failed on this machine (code {code}); check its memory and"
        " process limits, and the installed packages"
    )


def _read_frame(stream: IO[bytes]) -> tuple[bytes, bytes] | None:
    header = stream.read(_FRAME.size)
    if len(header) < _FRAME.size:
        return None
    kind, size = _FRAME.unpack(header)
    content = stream.read(size)
    return (kind, content) if len(content) == size else None


def main(readers: Mapping[str, Reader] = READERS | ROW_READERS) -> None:
    """Serve requests until the input ends."""
    cap_memory(MEMORY_MAX)
    logging.disable()  # pypdf warns of every oddity
    requests = sys.stdin.buffer
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep library output out of our responses
    armed = False
    for line in requests:
        path, form, encoding, column = json.loads(line)
        signal.setitimer(signal.ITIMER_PROF, FILE_CPU_S)
        if not armed:
            sys.addaudithook(_refuse)
            armed = True
        try:
            _answer(answers, Path(path), readers[form], encoding, column)
        except Exception as error:  # noqa: BLE001 - the boundary: whatever a library does with a damaged file
            _write(answers, _UNAVAILABLE if _is_local(error) else _PROBLEM, _explain(error))
        answers.flush()


def _is_local(error: Exception) -> bool:
    """Tell whether the machine is at fault, and not the file's content."""
    if isinstance(error, OSError):
        return error.errno not in (None, errno.EINVAL)  # a damaged archive causes invalid seeks
    return isinstance(error, ParserUnavailableError | ImportError)


def _explain(error: Exception) -> str:
    if isinstance(error, UnreadableError):
        return str(error)
    if isinstance(error, MemoryError):
        return f"takes more than {MEMORY_MAX >> 30} GiB to read"
    if isinstance(error, BadZipFile):
        return "is empty, damaged or password-protected: save it again"
    return f"cannot be read: {type(error).__name__}: {error}"[:200]


def _answer(answers: BinaryIO, path: Path, read: Reader, encoding: str, column: str) -> None:
    with opened(path) as file:
        for text in read(file, encoding, column):
            if text:
                _write(answers, _TEXT, text)
    _write(answers, _END, "")


def _write(answers: BinaryIO, kind: bytes, text: str) -> None:
    content = text.encode("utf-8", "replace")
    answers.write(_FRAME.pack(kind, len(content)) + content)


def _refuse(event: str, arguments: tuple[Any, ...]) -> None:
    """Block the operations that a text parser never needs, whatever a document requests."""
    writes = event == "open" and isinstance(arguments[1], str) and set(arguments[1]) & set("wax+")
    if writes or event.startswith(_FORBIDDEN):
        raise PermissionError(f"a document wants {event}")


if __name__ == "__main__":
    main()
