"""Choose which of a dataset's files are data, and assign them to splits."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.swarm.inputs.data.encodings import encodings_of
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.card import CARD, Declared, declared_files
from murmura.swarm.inputs.data.examples.report import listed
from murmura.swarm.inputs.data.examples.splits import (
    TABLES,
    Split,
    around,
    has_label,
    hint_of,
    split_mentioned,
    splits_of,
    suffix_of,
)

EVERYTHING: Final = "all"
"""The name of the split that has every file and row, as in `datasets`."""
_RUN_FILE_HEAD: Final = 1 << 18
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
    field: str = ""
    """See `Declared.field`."""
    merged: tuple[str, ...] = ()
    """The card's training splits, if it has several."""

    def in_use(self) -> dict[str, Split | None]:
        """Return the files without a test split that a validation split makes unnecessary."""
        unused = _unused(self.files.values())
        return {name: split for name, split in self.files.items() if split not in unused}


def select(
    names: Sequence[str], card: Path | None, subset: str, split: str = "", *, earlier: bool = False
) -> Selection:
    """Sort out files by their relative paths, keeping their order. Raises DataError.

    Args:
      split: the split to train on, `EVERYTHING`, or "" for those that are named for training.
      earlier: follow `Reader.FIRST`.
    """
    metadata = _metadata(names)
    data = [name for name in names if name not in metadata]
    declared = declared_files(card, data, subset) if card else None
    labels: dict[str, Split] = {}
    if declared is not None:
        data = [name for name in data if name in declared.files]
        labels = _declared_splits(declared, subset, split)
    elif subset:
        data = [name for name in data if subset in name.split("/")[:-1]]
        if not data:
            raise DataError(f"the dataset has no subset {subset!r} in a card or as a directory")
    splits: dict[str, Split] = {}
    if split == EVERYTHING:
        complete = False
    elif declared and any(declared.files.values()):
        splits = {name: labels[each] for name, each in declared.files.items() if each in labels}
        complete = "train" in splits.values()
    elif split:
        splits = _named_splits(data, split)
        complete = True
    else:
        splits = splits_of(data, earlier=earlier)
        complete = {"train"} < set(splits.values())
    outside = {name for name in data if name not in splits} if complete else set()
    documents = {name for name in outside if suffix_of(name) not in TABLES | _SCRIPTS}
    if declared is None and not split and 2 * len(documents) > len(data):
        outside -= documents  # a collection of documents that happens to contain a dataset
    files = {name: splits.get(name) for name in data if name not in outside}
    training = tuple(name for name, use in labels.items() if use == "train")
    field = declared.field if declared and not earlier else ""
    return Selection(
        files, sorted(metadata), sorted(outside), field, training if training[1:] else ()
    )


def _declared_splits(declared: Declared, subset: str, split: str) -> dict[str, Split]:
    """Return the use of a card's splits, after checking that those in use have their files."""
    names = list(dict.fromkeys((*declared.files.values(), *declared.unmatched)))
    uses = {name: use for name in names if (use := split_mentioned(name))}
    if split == EVERYTHING:
        uses = {}
    elif split and any(names):
        if split not in names:
            raise DataError(f"the dataset has no split {split!r}: choose one of {listed(names)}")
        uses = around(split, uses)
    unused = _unused(uses.values())
    for name, pattern in declared.unmatched.items():
        if "train" not in uses.values() or (name in uses and uses[name] not in unused):
            hint = f": download the subset {subset!r}" if subset else ""
            raise DataError(
                f"{CARD} lists {listed([pattern])}, which matches no supported file{hint}"
            )
    return uses


def _named_splits(names: Sequence[str], split: str) -> dict[str, Split]:
    """Train on the files with this name or in such a directory."""
    chosen: dict[str, Split] = {name: "train" for name in names if has_label(name, split)}
    if not chosen:
        raise DataError(
            f"the dataset has no file or directory named after the split {split!r}, only {listed(names)}"
        )
    held_out = {name: use for name in names if name not in chosen and (use := hint_of(name))}
    return {name: use for name, use in around(split, held_out).items() if name in held_out} | chosen


def _unused(splits: Iterable[Split | None]) -> tuple[Split, ...]:
    return ("test",) if "validation" in splits else ()


def is_run_file(path: Path) -> bool:
    """An empty one counts, because `murmura new . > run.toml` creates it before the data is read."""
    if path.suffix.lower() != ".toml":
        return False
    try:
        with path.open("rb") as file:
            head = file.read(_RUN_FILE_HEAD)
    except OSError:  # the reader reports it
        return False
    text = head.decode(encodings_of(head)[0], "replace")
    return not text.strip() or all(
        re.search(rf"(?m)^\[{name}\]\s", text) for name in ("model", "data")
    )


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
