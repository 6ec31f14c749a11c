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


def has_label(name: str, label: str) -> bool:
    """Tell whether a file or one of its directories is named `label`, apart from shard numbers."""
    path = _path(name)
    label = label.lower()
    return any(
        label == part or re.match(rf"{re.escape(label)}(\.|[-_]\d)", part)
        for part in (*path.parent.parts, path.stem)
    )


def around(training: str, uses: Mapping[str, Split]) -> dict[str, Split]:
    """Return the splits to use with a chosen one, preferring `test_sft` to `test_gen` for `train_sft`."""
    held_out = {name: use for name, use in uses.items() if use != "train" and name != training}
    related = {name: use for name, use in held_out.items() if _topic(name) == _topic(training)}
    return (related or held_out) | {training: "train"}


def splits_of(names: Sequence[str], *, earlier: bool = False) -> dict[str, Split]:
    """Return the splits of the files that have one; `earlier` follows `Reader.FIRST`.

    A table that is named after a split belongs to it. Weaker evidence needs support: `faq_test.csv`
    needs `faq_train.csv`, `faq.csv` or a training split, and documents need most files to be in splits.
    """
    paired = {} if earlier else _paired(names)
    hints = {name: split for name in names if (split := hint_of(name))} | paired
    named = {n for n in hints if any(map(split_named, (*_path(n).parent.parts, _path(n).stem)))}
    # By themselves, `dog_training.csv` and `driving_test.csv` are topics.
    has_train = "train" in hints.values() and bool(earlier or named or paired)
    unsplit = {_topic(name) for name in names if name not in hints}

    def is_supported(name: str) -> bool:
        if _path(name).suffix not in TABLES:
            return has_train and 2 * len(hints) > len(names)
        return name in named or has_train or _topic(name) in unsplit

    return {name: split for name, split in hints.items() if is_supported(name)}


def _paired(names: Sequence[str]) -> dict[str, Split]:
    """Return the files whose names or directories differ from a training split's only in that word."""
    groups: dict[tuple[str, ...], dict[str, Split]] = {}
    for name in names:
        path = _path(name)
        for part in (
            *path.parent.parts,
            *([path.stem] if path.suffix in TABLES | _CORPORA else []),
        ):
            words = " ".join(_words(part)).split()
            if at := [index for index, word in enumerate(words) if word in _SPLITS]:
                split = _SPLITS[words.pop(at[-1])]
                groups.setdefault(tuple(words), {})[name] = split
    complete = (group for group in groups.values() if {"train"} < set(group.values()))
    return {name: split for group in complete for name, split in group.items()}


def hint_of(name: str) -> Split | None:
    """Return the split that a file's path suggests, regardless of other files."""
    path = _path(name)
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
