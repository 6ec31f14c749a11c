"""The daemon's log: one line per event, as text or JSON, with the step, microbatch or round that it concerns.

    with about(step=12, microbatch=340):
        log.info("microbatch done: peer=%s", peer.short)

    2026-08-23T10:15:02.113Z INFO  node.daemon.training.service: microbatch done: peer=9mWnXhQa step=12 microbatch=340

The log goes to stderr. While a node shows its progress in a terminal, the log goes to a file instead, and the terminal
gets only warnings, errors and the records marked with `DISPLAY`.

Never pass a peer's text to a logger: name the peer and the rule that it broke. Control characters are escaped anyway, so
that no line can be forged. A repeated phrase is written once a minute, with a count. docs/reference/node.md lists the JSON keys.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from datetime import UTC, datetime
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, Literal, TypeAlias

from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.systemd import stderr_is_journal
from murmura.protocols.shown import shown

if TYPE_CHECKING:
    from murmura.node.machine.host.screen import Screen

Fact: TypeAlias = str | int | float

REPEATS_MAX: Final = 1
"""Lines written per phrase and window. Further repeats add little information."""
REPEAT_WINDOW_S: Final = 60.0
PHRASES_MAX: Final = 1024
"""Phrases tracked for counting. They are our own templates, so this is not reached in practice."""
FILE_BYTES_MAX: Final = 5_000_000
"""A log file is rotated at this size, and one earlier file is kept."""
DISPLAY: Final = {"display": True}
"""Pass as `extra` to show a record below WARNING in the terminal too. A text in place of True is shown instead."""
DETAIL: Final = {"display": True, "is_detail": True}
"""Like `DISPLAY`, except that `murmura train` and `murmura join` leave the record to the log file."""
NO_DISPLAY: Final = {"display": False}
"""Pass as `extra` for a warning that the terminal shows in another form."""

_about: ContextVar[Mapping[str, Fact] | None] = ContextVar("murmura_log_about", default=None)
_PRIORITY: Final = {
    logging.DEBUG: 7,
    logging.INFO: 6,
    logging.WARNING: 4,
    logging.ERROR: 3,
    logging.CRITICAL: 2,
}


@contextmanager
def about(**facts: Fact) -> Iterator[None]:
    """Add fields (step, microbatch, round, peer) to the logs of this task and its children."""
    token = _about.set({**(_about.get() or {}), **facts})
    try:
        yield
    finally:
        _about.reset(token)


def set_up(
    *,
    level: str = "info",
    style: Literal["text", "json"] = "text",
    stream: IO[str] | None = None,
    journal: bool | None = None,
) -> None:
    """Send all logs of this process to stderr. Called once, by the entry points; tests may call it again."""
    inner = JsonFormatter() if style == "json" else TextFormatter()
    to_journal = stderr_is_journal() if journal is None else journal
    handler = logging.StreamHandler(stream or sys.stderr)
    _install(handler, JournalFormatter(inner) if to_journal else inner, level)


def set_up_terminal(stream: IO[str] | Screen | None = None, *, is_brief: bool = False) -> None:
    """Show only what the user must see, without timestamps or logger names. Follow this with `add_file`."""
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.addFilter(lambda record: getattr(record, "display", record.levelno >= logging.WARNING))
    if is_brief:
        handler.addFilter(lambda record: not getattr(record, "is_detail", False))
    _install(handler, TerminalFormatter(), "info")


def add_file(path: Path) -> None:
    """Also append the whole log to a file of bounded size."""
    handler = _LogFile(path, maxBytes=FILE_BYTES_MAX, backupCount=1, encoding="utf-8", delay=True)
    logging.getLogger().addHandler(_configured(handler, TextFormatter()))


class _LogFile(RotatingFileHandler):
    def handleError(self, record: logging.LogRecord) -> None:
        """Drop the line if the disk is full or not writable, instead of printing a traceback."""
        if not isinstance(sys.exception(), OSError):
            super().handleError(record)


def _install(handler: logging.Handler, formatter: logging.Formatter, level: str) -> None:
    root = logging.getLogger()
    root.handlers[:] = [_configured(handler, formatter)]
    root.setLevel(level.upper())
    logging.getLogger("multiaddr").setLevel(logging.INFO)  # at debug level it logs every byte
    for client in ("httpx", "httpx2"):  # they log the Hub's signed URLs
        logging.getLogger(client).setLevel(logging.WARNING)


def _configured(handler: logging.Handler, formatter: logging.Formatter) -> logging.Handler:
    handler.addFilter(_remember_facts)
    handler.addFilter(RepeatFilter())
    handler.setFormatter(formatter)
    return handler


def _remember_facts(record: logging.LogRecord) -> bool:
    record.facts = _about.get() or {}
    return True


class RepeatFilter(logging.Filter):
    """Drops a phrase logged `repeats_max` times in a window, and later reports the dropped count.

    A phrase is a logger, level and template. Errors are never dropped, since each needs action.
    Nor are records below INFO, since a user who enables them wants all of them.
    """

    def __init__(
        self,
        repeats_max: int = REPEATS_MAX,
        window_s: float = REPEAT_WINDOW_S,
        clock_s: Callable[[logging.LogRecord], float] = lambda record: record.created,
    ) -> None:
        """`clock_s` returns a record's creation time; tests use virtual time."""
        super().__init__()
        self._clock_s = clock_s
        self._repeats_max = repeats_max
        self._window_s = window_s
        self._seen: dict[tuple[str, int, str], tuple[float, int]] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        if record.levelno >= logging.ERROR or record.levelno < logging.INFO:
            return True
        phrase = (record.name, record.levelno, str(record.msg))
        now_s = self._clock_s(record)
        opened_s, count = self._seen.get(phrase, (now_s, 0))
        dropped = 0
        if now_s - opened_s >= self._window_s:
            dropped = max(0, count - self._repeats_max)
            opened_s = now_s
            count = 0
        self._seen.pop(phrase, None)
        self._seen[phrase] = (opened_s, count + 1)
        if len(self._seen) > PHRASES_MAX:
            del self._seen[next(iter(self._seen))]
        if dropped:
            record.facts = {**getattr(record, "facts", {}), "repeats_dropped": dropped}
        return count < self._repeats_max


class TextFormatter(logging.Formatter):
    """`time level logger: message facts`, then the traceback when there is one."""

    def format(self, record: logging.LogRecord) -> str:
        facts = "".join(f" {name}={shown(str(fact))}" for name, fact in _facts(record).items())
        head = f"{utc_text(record.created)} {record.levelname:<7} {_logger_name(record)}:"
        line = f"{head} {shown(record.getMessage())}{facts}"
        return f"{line}\n{self.formatException(record.exc_info)}" if record.exc_info else line


class TerminalFormatter(logging.Formatter):
    """The message alone, after `warning:` or `error:` where that applies."""

    def format(self, record: logging.LogRecord) -> str:
        level = f"{record.levelname.lower()}: " if record.levelno >= logging.WARNING else ""
        details = " (the log has the traceback)" if record.exc_info else ""
        display = getattr(record, "display", None)
        message = display if isinstance(display, str) else record.getMessage()
        return f"{level}{complete_hints(shown(message))}{details}"


class JsonFormatter(logging.Formatter):
    """One JSON object per line, with a key for each context field."""

    def format(self, record: logging.LogRecord) -> str:
        data: dict[str, Any] = {
            "time": utc_text(record.created),
            "level": record.levelname.lower(),
            "logger": _logger_name(record),
            "message": record.getMessage(),
        }
        data |= {name: fact for name, fact in _facts(record).items() if name not in data}
        if record.exc_info:
            data["exception"] = self.formatException(record.exc_info)
        return json.dumps(data, ensure_ascii=True, default=str)


class JournalFormatter(logging.Formatter):
    """Prefixes every line with `<priority>` for journald, tracebacks included, and leaves the rest to `inner`."""

    def __init__(self, inner: logging.Formatter) -> None:
        super().__init__()
        self._inner = inner

    def format(self, record: logging.LogRecord) -> str:
        prefix = f"<{_PRIORITY.get(record.levelno, 6)}>"
        return "\n".join(prefix + line for line in self._inner.format(record).split("\n"))


def utc_text(unix_s: float) -> str:
    """`2026-08-23T10:15:02.113Z`: sorts as text and names its zone."""
    return (
        datetime.fromtimestamp(unix_s, UTC)
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z")
    )


def _logger_name(record: logging.LogRecord) -> str:
    """Omit the package prefix: log queries match on names such as `node.daemon.training.service`."""
    return record.name.removeprefix("murmura.")


def _facts(record: logging.LogRecord) -> Mapping[str, Fact]:
    facts: Mapping[str, Fact] = getattr(record, "facts", {})
    return facts


def flush_all() -> None:
    """Flush buffered output before exit or exec. A closed terminal is not an error."""
    for flush in (logging.shutdown, sys.stdout.flush):
        with suppress(OSError):
            flush()
