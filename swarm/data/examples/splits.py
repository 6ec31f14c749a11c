"""Infer splits from the names of files and directories."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import PurePosixPath
from typing import Final, Literal, TypeAlias

Split: TypeAlias = Literal["train", "validation", "test"]

TABLES: Final = frozenset((".csv", ".tsv", ".json", ".jsonl", ".ndjson", ".parquet", ".xlsx"))
_CORPORA: Final = frozenset((".txt", ".raw", ".tokens"))
_SPLITS: Final[Mapping[str, Split]] = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("validation", "valid", "val", "dev"), "validation"),
    **dict.fromkeys(("test", "testing", "eval", "evaluation"), "test"),
}
_FILLER: Final = re.compile(r"-\d+-of-\d+.*|\bv\d+| ?\(\d+\)| ?(data|set|split)+\b")
"""Shard, version and copy numbers, and the endings of `testset` or `test data`."""


def suffix_of(name: str) -> str:
    """Return a file's extension in lower case, ignoring `.gz`."""
    return _path(name).suffix


def split_named(name: str) -> Split | None:
    """Return the split that is the whole name, as in `dev` or `test-00000-of-00002`."""
    return _SPLITS.get(" ".join(_words(name)))


def split_mentioned(name: str) -> Split | None:
    """Return the last split that is a word of the name, as in `train_sft`."""
    return next((_SPLITS[word] for word in reversed(_words(name)) if word in _SPLITS), None)


def splits_of(names: Sequence[str]) -> dict[str, Split]:
    """Return the splits of the files that have one.

    A table that is named after a split belongs to it. Weaker evidence needs support: `faq_test.csv`
    needs a training split or `faq.csv`, and documents need most files to be in splits.
    """
    hints = {name: split for name in names if (split := _hint(_path(name)))}
    has_train = "train" in hints.values()
    unsplit = {_topic(name) for name in names if name not in hints}

    def is_supported(name: str) -> bool:
        path = _path(name)
        if path.suffix not in TABLES:
            return has_train and 2 * len(hints) > len(names)
        is_named = any(map(split_named, (*path.parent.parts, path.stem)))
        return is_named or has_train or _topic(name) in unsplit

    return {name: split for name, split in hints.items() if is_supported(name)}


def _hint(path: PurePosixPath) -> Split | None:
    stem = path.stem if path.suffix in TABLES | _CORPORA else ""
    directory = next((split for part in path.parent.parts if (split := split_named(part))), None)
    if path.suffix in TABLES:
        return split_named(stem) or directory or split_mentioned(stem)
    return directory or split_mentioned(stem)


def _topic(name: str) -> tuple[str, ...]:
    return tuple(word for word in _words(_path(name).stem) if word not in _SPLITS)


def _words(name: str) -> list[str]:
    """Spaces do not separate words: `driving test` is a title."""
    return re.findall(r"[^-_.0-9]+", _FILLER.sub("", name.lower()))


def _path(name: str) -> PurePosixPath:
    return PurePosixPath(name.lower().removesuffix(".gz"))
