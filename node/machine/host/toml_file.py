"""Reads hand-written TOML in any editor's encoding, with errors that give the line and a fix.

tomllib reports where it stopped and what it expected. Suggestions are derived from that line alone
and are known to parse. They are never applied automatically.
"""

from __future__ import annotations

import codecs
import re
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from murmura.node.errors import ConfigError, file_error
from murmura.node.machine.host.toml_mistakes import correction

_PLACE: Final = re.compile(r" \(at (?:line (\d+), column (\d+)|end of document)\)$")
_UNSEEN: Final = frozenset(
    "\u00a0\u2007\u202f\u3000\u200b\ufeff" + "".join(map(chr, range(0x2000, 0x200B)))
)
"""Invisible non-ASCII whitespace, as pasted from web pages or word processors."""
_SAID: Final = {
    "Cannot overwrite a value": "this key is set twice: remove one of the lines",
    "Cannot declare": "this table is defined twice: merge the two",
    "Invalid value": "the value must be a number, true, false or a quoted string",
    "Invalid statement": "neither a [table] nor a key with = and a value",
}
"""User-friendly replacements for tomllib's error messages."""
_DRIVE: Final = re.compile(r"""(\s*\w+\s*=\s*)"([A-Za-z]:\\[btnfr][^"'\\]*(?:\\[^"'\\]+)*)\"""")
_REPAIRS_MAX: Final = 100
_SECRET: Final = re.compile("murmura(-relay)?1")
"""The prefix of an invite or token. It may contain a key, so such a line is never printed."""
_LOOKED_AT_MAX: Final = 50


@dataclass(frozen=True, slots=True)
class TomlFile:
    """A parsed file that can locate its keys."""

    path: Path
    text: str
    data: dict[str, Any]

    def where(self, key: str) -> str:
        """Return the file and line of a key such as `model.layers`, or just the file if unknown."""
        line = line_of(self.text, key)
        return f"{self.path}, line {line}" if line else str(self.path)


def read_toml_file(path: Path, what: str, *, bytes_max: int) -> TomlFile:
    """Read a TOML file.

    Args:
      what: describes the file in errors, e.g. "the run file".
    Raises:
      NodeError: with a one-sentence message and the appropriate exit code.
    """
    try:
        with path.open("rb") as file:
            raw = file.read(bytes_max + 1)
    except OSError as error:
        raise file_error(error, f"cannot read {what} {path}", missing=ConfigError) from error
    if len(raw) > bytes_max:
        raise ConfigError(f"{path} is too large: {what} has at most {bytes_max} bytes")
    try:
        text = _decoded(raw)
    except UnicodeDecodeError as error:
        line = raw.count(b"\n", 0, error.start) + 1
        raise ConfigError(
            f"{path} is not valid TOML: line {line} is not UTF-8 ({error.reason})",
            "save the file as UTF-8",
        ) from error
    return _parsed(path, text)


def line_of(text: str, key: str) -> int | None:
    """Return the 1-based line of a key or table: the line whose parsing adds it."""
    parts = [re.sub(r"\[\d+\]$", "", part) for part in key.split(".")]
    lines = text.split("\n")
    candidates = [index for index, line in enumerate(lines) if parts[-1] in line]
    for index in candidates[:_LOOKED_AT_MAX]:
        before = _loaded(lines[:index])
        if before is None or _has(before, parts):  # inside a multi-line list or string
            continue
        ends = range(index + 1, min(len(lines), index + _LOOKED_AT_MAX) + 1)
        after = next((found for end in ends if (found := _loaded(lines[:end])) is not None), {})
        if _has(after, parts):
            return index + 1
    return None


def _decoded(raw: bytes) -> str:
    """Decode by BOM or inferred encoding. A lone CR is a line ending, as on old Macs."""
    if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        encoding = "utf-16"
    elif raw[1:2] == b"\0" and raw[:1] != b"\0":
        encoding = "utf-16-le"
    elif raw[:1] == b"\0" and raw[1:2] != b"\0":
        encoding = "utf-16-be"
    else:
        encoding = "utf-8-sig"
    return raw.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")


def _parsed(path: Path, text: str) -> TomlFile:
    text += "\n"  # without it, tomllib does not locate an error in the last line
    for _ in range(_REPAIRS_MAX):
        try:
            file = TomlFile(path, text, tomllib.loads(text))
            _check_drives(file)
            return file
        except RecursionError as error:
            raise ConfigError(f"{path} is not valid TOML: lists are nested too deeply") from error
        except tomllib.TOMLDecodeError as error:
            place = _PLACE.search(str(error))
            if place is None or place[1] is None:
                raise ConfigError(f"{path} is not valid TOML: {error}") from error
            lines = text.split("\n")
            line = int(place[1]) - 1
            column = int(place[2]) - 1
            if lines[line][column : column + 1] not in _UNSEEN:
                raise _explained(path, lines[line], line + 1, error) from error
            # The parser stopped here, so it is not inside a string and was meant as an ordinary space.
            lines[line] = f"{lines[line][:column]} {lines[line][column + 1 :]}"
            text = "\n".join(lines)
    raise ConfigError(
        f"{path} is not valid TOML: it contains non-ASCII whitespace", "replace it with spaces"
    )


def _check_drives(file: TomlFile) -> None:
    """Refuse "C:\\text" in double quotes: it is valid, and means C:, a tab, and ext."""
    for number, line in enumerate(file.text.split("\n"), 1):
        if found := _DRIVE.match(line):
            raise ConfigError(
                f"{file.path}, line {number}: a \\ starts an escape sequence in double quotes, but not in single quotes",
                f"write {found[1]}'{found[2]}'",
            )


def _explained(path: Path, line: str, number: int, error: Exception) -> ConfigError:
    problem = _PLACE.sub("", str(error))
    problem = next((said for start, said in _SAID.items() if problem.startswith(start)), problem)
    reason, corrections = correction(line)
    if not corrections:
        return ConfigError(f"{path} is not valid TOML: line {number}: {problem}")
    hint = "" if _SECRET.search(line) else "write " + ", or ".join(corrections)
    if corrections == ["#"]:
        hint = "remove this line"
    return ConfigError(f"{path} is not valid TOML: line {number}: {reason}", hint)


def _loaded(lines: list[str]) -> dict[str, Any] | None:
    try:
        return tomllib.loads("\n".join(lines))
    except (tomllib.TOMLDecodeError, RecursionError):
        return None


def _has(data: Any, parts: list[str]) -> bool:
    for part in parts:
        if not isinstance(data, dict) or part not in data:
            return False
        data = data[part]
    return True
