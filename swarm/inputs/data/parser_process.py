"""Parses documents in a restricted subprocess, since they may be damaged or malicious.

The process has memory and per-file time limits, and may not use the network, run programs or write.
`murmura config data` and each training node start it for the first such file and stop it after the last.
"""

from __future__ import annotations

import errno
import logging
import signal
import sys
from collections.abc import Callable, Generator, Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, BinaryIO, Final, TypeAlias
from zipfile import BadZipFile

from murmura.swarm.inputs.data.errors import ParserUnavailableError, UnreadableError
from murmura.swarm.inputs.data.formats import opened
from murmura.swarm.inputs.data.parsers import READERS
from murmura.swarm.inputs.data.row_parsers import ROW_READERS
from murmura.swarm.runtime.system.bounded_child import (
    OUT_OF_TIME,
    BoundedChild,
    Parent,
    allow_cpu_time,
)

MEMORY_MAX: Final = 1 << 30
"""Bytes. The largest real documents need a few hundred megabytes."""
FILE_CPU_S: Final = 600.0
"""CPU time per file. 1,000 pages take a minute on a slow machine; no known valid file needs more."""
_COMMAND: Final = (sys.executable, "-P", "-m", "murmura.swarm.inputs.data.parser_process")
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
        self._child: BoundedChild | None = None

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
        child = self._child = self._child or BoundedChild(self._command)
        whole = False
        try:
            child.send([str(path.absolute()), form, encoding, column])
            while (answer := child.receive()) is not None:
                kind, text = answer
                if kind == _TEXT:
                    yield text
                    continue
                whole = True
                if kind == _PROBLEM:
                    raise UnreadableError(text)
                if kind == _UNAVAILABLE:
                    raise ParserUnavailableError(text)
                return
            raise _exit_problem(child.exit_code())
        finally:
            if not whole:
                self._end()

    def _end(self) -> None:
        if self._child is not None:
            self._child.close()
            self._child = None


def _exit_problem(code: int) -> UnreadableError:
    if code == OUT_OF_TIME:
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


def main(readers: Mapping[str, Reader] = READERS | ROW_READERS) -> None:
    """Serve requests until the input ends."""
    parent = Parent(MEMORY_MAX)
    logging.disable()  # pypdf warns of every oddity
    armed = False
    for (path, form, encoding, column), _ in parent.requests():
        allow_cpu_time(FILE_CPU_S)
        if not armed:
            sys.addaudithook(_refuse)
            armed = True
        try:
            _answer(parent, Path(path), readers[form], encoding, column)
        except Exception as error:  # noqa: BLE001 - the boundary: whatever a library does with a damaged file
            parent.answer(_UNAVAILABLE if _is_local(error) else _PROBLEM, _explain(error))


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


def _answer(parent: Parent, path: Path, read: Reader, encoding: str, column: str) -> None:
    with opened(path) as file:
        for text in read(file, encoding, column):
            if text:
                parent.answer(_TEXT, text)
    parent.answer(_END, "")


def _refuse(event: str, arguments: tuple[Any, ...]) -> None:
    """Block the operations that a text parser never needs, whatever a document requests."""
    writes = event == "open" and isinstance(arguments[1], str) and set(arguments[1]) & set("wax+")
    if writes or event.startswith(_FORBIDDEN):
        raise PermissionError(f"a document wants {event}")


if __name__ == "__main__":
    main()
