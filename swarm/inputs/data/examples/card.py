"""Read the subsets and splits that a dataset card declares under `configs`."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path
from typing import Any, Final

import yaml

from murmura.swarm.inputs.data.encodings import encodings_of
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.report import listed

CARD: Final = "README.md"
_BYTES_MAX: Final = 4 << 20
_PATTERNS_MAX: Final = 10_000
"""YAML aliases let a small card expand to far more."""


class SubsetError(DataError):
    """One of the dataset's subsets must be chosen."""


@dataclass(frozen=True, slots=True)
class Declared:
    """What a card says about one subset. A split's name is "" if the card gives none."""

    files: dict[str, str]
    """The split of each file."""
    unmatched: dict[str, str]
    """For each incomplete split, a pattern that matches no file."""
    field: str
    """The key of a JSON file that holds the rows."""


def declared_files(card: Path, names: Sequence[str], subset: str) -> Declared | None:
    """Return None for a card without configs. Raises DataError."""
    configs = _configs(card)
    if not configs:
        return None
    config = _chosen(configs, subset)
    patterns = list(islice(_patterns(config), _PATTERNS_MAX + 1))
    if len(patterns) > _PATTERNS_MAX:
        raise DataError(f"{CARD} lists more than {_PATTERNS_MAX:,} data files")
    declared = Declared({}, {}, _string(config.get("field", "")))
    for split, pattern in patterns:
        matches = [name for name in names if _matches(name, pattern)]
        if not matches:
            declared.unmatched.setdefault(split, pattern)
        for name in matches:
            declared.files.setdefault(name, split)
    return declared


def _configs(card: Path) -> dict[str, dict[str, Any]]:
    try:
        with card.open("rb") as file:
            raw = file.read(_BYTES_MAX)
        text = raw.decode(encodings_of(raw)[0], "replace").lstrip()
        metadata = text.partition("\n---")[0]
        if not text.startswith("---") or not re.search(r"(?m)^configs:", metadata):
            return {}
        # BaseLoader builds only strings, lists and dicts, so a subset named `no` keeps its name.
        configs = yaml.load(metadata, yaml.BaseLoader)["configs"]
    except (OSError, yaml.YAMLError, RecursionError, KeyError, TypeError) as error:
        raise DataError(f"{CARD} cannot be read: {' '.join(str(error).split())!a}") from error
    return {
        _string(config.get("config_name", "default")): config
        for config in _list(configs)
        if isinstance(config, dict)  # older cards list only names
    }


def _chosen(configs: dict[str, dict[str, Any]], subset: str) -> dict[str, Any]:
    marked = (name for name in configs if configs[name].get("default") in ("true", "True"))
    name = subset or next(iter(configs) if len(configs) == 1 else marked, "default")
    if name not in configs:
        problem = f"no subset {subset!r}" if subset else "several subsets"
        raise SubsetError(
            f"the dataset has {problem}: choose one of {listed(list(configs), 60)}"
            " with `murmura new PATH --subset NAME`"
        )
    return configs[name]


def _patterns(config: dict[str, Any]) -> Iterator[tuple[str, str]]:
    directory = _string(config.get("data_dir", ""))
    entries = config.get("data_files") or "**"
    if isinstance(entries, dict):
        entries = [{"split": split, "path": path} for split, path in entries.items()]
    for entry in _list(entries):
        fields = entry if isinstance(entry, dict) else {"path": entry}
        for path in _list(fields.get("path")):
            pattern = posixpath.normpath(posixpath.join(directory, _string(path)))
            yield _string(fields.get("split", "")), pattern


def _matches(name: str, pattern: str) -> bool:
    if "**" in pattern:
        return fnmatchcase(name, pattern) or fnmatchcase(name, pattern.replace("**/", ""))
    return name.count("/") == pattern.count("/") and fnmatchcase(name, pattern)


def _list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _string(value: Any) -> str:
    if not isinstance(value, str):
        raise DataError(f"{CARD} has malformed configs: names, splits and paths must be strings")
    return value
