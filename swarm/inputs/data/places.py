"""Resolves a pattern: a file, directory or glob. `{stdlib}` is this interpreter's standard library."""

from __future__ import annotations

import glob
import sysconfig
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from murmura.swarm.inputs.data.errors import DataError

_GLOB_CHARACTERS: Final = frozenset("*?[")


def is_within(pattern: str, folders: Sequence[str]) -> bool:
    """Return whether a pattern can match only within these directories or the standard library."""
    if ".." in Path(pattern).parts:
        return False
    root = _split(pattern)[0].resolve()
    allowed = [_folder(folder).resolve() for folder in ("{stdlib}", *folders) if folder]
    return any(root == folder or folder in root.parents for folder in allowed)


def _folder(name: str) -> Path:
    """An existing directory is taken literally, even if its name is a glob, like `Letters [2024]`."""
    literal = Path(name).expanduser()
    return literal if literal.is_dir() else _split(name)[0]


def taken_literally(pattern: str) -> str:
    """Escape the pattern if a file or directory has exactly that name."""
    path = Path(pattern).expanduser()
    if not _GLOB_CHARACTERS & set(pattern) or not path.exists():
        return pattern
    return glob.escape(str(path)) + ("/**/*" if path.is_dir() else "")


def beside(pattern: str, folder: Path | None) -> str:
    """Resolve a relative pattern against `folder` if it matches there but not here, else return ""."""
    if folder is None or pattern.startswith(("{stdlib}", "~")) or Path(pattern).is_absolute():
        return ""
    there = str(folder.absolute() / pattern)
    return "" if names_any(pattern) or not names_any(there) else there


def names_any(pattern: str) -> bool:
    """Stop at the first match, because a pattern may cover the whole file system."""
    root, below = _split(taken_literally(pattern))
    try:
        return root.is_file() or any(path.is_file() for path in root.glob(below or "**/*"))
    except (ValueError, OSError):
        return False


def files_of(pattern: str) -> Iterator[tuple[str, Path]]:
    """Yield (name, path) sorted by name, skipping hidden files and compiled Python."""
    root, below = _split(pattern)
    if not below and root.is_file():
        yield "", root  # a single file's name does not matter
        return
    try:
        named = {path.relative_to(root).as_posix(): path for path in root.glob(below or "**/*")}
    except ValueError as error:
        raise DataError(f"{pattern} is not a pattern: {error}") from error
    for name in sorted(named):
        parts = name.split("/")
        if (
            named[name].is_file()
            and "__pycache__" not in parts
            and not any(p.startswith(".") for p in parts)
        ):
            yield name, named[name]


def _split(pattern: str) -> tuple[Path, str]:
    """Split into the base directory (or file) and the glob below it, which may be empty."""
    expanded = pattern.replace("{stdlib}", sysconfig.get_path("stdlib"))
    parts = Path(expanded).expanduser().parts
    for index, part in enumerate(parts):
        if _GLOB_CHARACTERS & set(part):
            return Path(*parts[:index]), "/".join(parts[index:])
    return Path(*parts), ""


_CLUTTER: Final = frozenset(("desktop.ini", "thumbs.db", "ehthumbs.db", "icon\r", "__macosx"))
"""Lowercase names of system-generated files. Hidden files are filtered out earlier."""


def ordered(files: Iterable[tuple[str, Path]]) -> list[tuple[str, Path]]:
    """Return (name, path) without system-generated files, in a machine-independent order."""
    found = [
        # macOS decomposes accented letters in names; other systems keep them as typed.
        (unicodedata.normalize("NFC", name or path.name), name, path)
        for name, path in files
        if not any(_is_clutter(part) for part in (name or path.name).lower().split("/"))
    ]
    return [(shown, path) for shown, _, path in sorted(found)]


def _is_clutter(part: str) -> bool:
    """Return whether the OS or an editor created this, like the lock file `~$letter.docx`."""
    return part in _CLUTTER or part.startswith("~$") or part.endswith("~")
