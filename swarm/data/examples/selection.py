"""Choose which of a dataset's files are data, and assign them to splits."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.card import declared_files
from murmura.swarm.data.examples.splits import TABLES, Split, split_mentioned, splits_of, suffix_of

_METADATA: Final = re.compile(
    r"(.*/)?((readme([._-][a-z]{2}){0,2}|licen[cs]e(-mit|-apache)?|copying|citation)"
    r"(\.(md|txt|rst|cff|bib))?|requirements\.txt"
    r"|(dataset[_-](infos?|dict|metadata)|metadata|state|croissant|datapackage)\.json)",
    re.IGNORECASE,
)
_SCRIPTS: Final = frozenset((".py", ".sh", ".ipynb", ".yaml", ".yml"))


@dataclass(frozen=True, slots=True)
class Selection:
    """Files of other subsets appear in no field."""

    files: dict[str, Split | None]
    """The data. A file without a split is for training, if it is readable."""
    metadata: list[str]
    unassigned: list[str]
    """Files beside complete splits. One like `all.jsonl` may contain the test rows."""


def select(names: Sequence[str], card: Path | None, subset: str) -> Selection:
    """Sort out files by their relative paths, keeping their order. Raises DataError."""
    metadata = _metadata(names)
    data = [name for name in names if name not in metadata]
    declared = declared_files(card, data, subset) if card else None
    if declared is not None:
        data = [name for name in data if name in declared]
    elif subset:
        data = [name for name in data if subset in name.split("/")[:-1]]
        if not data:
            raise DataError(f"the dataset has no subset {subset!r} in a card or as a directory")
    if declared and any(declared.values()):
        splits = {name: split for name in data if (split := split_mentioned(declared[name]))}
        complete = "train" in splits.values()
    else:
        splits = splits_of(data)
        complete = {"train"} < set(splits.values())
    outside = {name for name in data if name not in splits} if complete else set()
    documents = {name for name in outside if suffix_of(name) not in TABLES | _SCRIPTS}
    if declared is None and 2 * len(documents) > len(data):
        outside -= documents  # a collection of documents that happens to contain a dataset
    files = {name: splits.get(name) for name in data if name not in outside}
    return Selection(files, sorted(metadata), sorted(outside))


def is_metadata(name: str) -> bool:
    """Tell whether a file describes a dataset, as a README or a licence does."""
    return _METADATA.fullmatch(name) is not None


def _metadata(names: Sequence[str]) -> set[str]:
    """Return the files that describe a dataset, and the scripts that accompany its tables."""
    described = {name for name in names if is_metadata(name)}
    scripts = {name for name in names if suffix_of(name) in _SCRIPTS}
    rest = [name for name in names if name not in described and name not in scripts]
    tables = sum(suffix_of(name) in TABLES for name in rest)
    if tables == len(rest) >= max(len(scripts), 1):
        return described | scripts
    return described if rest or scripts else set()
