"""Makes text from peers, run files and file names safe to display in a terminal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeVar

_Plain = TypeVar("_Plain")


def shown(text: str) -> str:
    """Escape control characters, escape sequences and bidirectional overrides."""
    if text.isprintable():
        return text
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def shown_lines(text: str) -> str:
    """Like `shown`, but keep line breaks. For multi-line text that we assembled ourselves."""
    return "\n".join(shown(line) for line in text.split("\n"))


def shown_all(data: _Plain) -> _Plain:
    """Return a copy of plain data, with `shown` applied to every string, including keys."""
    escaped: _Plain = _escaped(data)
    return escaped


def _escaped(data: Any) -> Any:
    if isinstance(data, str):
        return shown(data)
    if isinstance(data, dict):
        return {_escaped(key): _escaped(value) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return [_escaped(item) for item in data]
    return data


def counted(count: int, noun: str) -> str:
    """`1 peer`, `1,024 peers`."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def duration(seconds: float) -> str:
    """`42 s`, `3 min 20 s`, `5 h 12 min`, `3 d 4 h`."""
    whole = int(seconds)
    for unit, size, smaller, part in (
        ("d", 86400, "h", 3600),
        ("h", 3600, "min", 60),
        ("min", 60, "s", 1),
    ):
        if whole >= size:
            return f"{whole // size} {unit} {whole % size // part} {smaller}"
    return f"{whole} s"


def size_text(byte_count: float) -> str:
    """`4.9 MB`, `1.5 GB`: disk space or traffic, in the decimal units in which both are sold."""
    return f"{byte_count / 1e9:,.1f} GB" if byte_count >= 1e9 else f"{byte_count / 1e6:.1f} MB"


def figure_text(value: float, digits: int = 4) -> str:
    """`0.1235`, `15,080`: at least this many significant digits."""
    return f"{value:,.0f}" if abs(value) >= 10 ** (digits - 1) else f"{value:.{digits}g}"


def parameters_text(count: int) -> str:
    """`0.66M`, `135M`, `1.7B`."""
    millions = count / 1e6
    return f"{millions / 1e3:.1f}B" if millions >= 1e3 else f"{millions:.{2 * (millions < 10)}f}M"


def listed(names: Sequence[str], most: int = 4) -> str:
    """Return `a, b and 7 more`."""
    more = f" and {len(names) - most:,} more" if len(names) > most else ""
    return ", ".join(names[:most]) + more
