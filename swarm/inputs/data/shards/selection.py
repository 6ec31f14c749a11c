"""Choose the files of a dataset that are its training shards."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from murmura.protocols.run.files import NamedFile
from murmura.protocols.run.shard_list import FIRST_FORMATS, READER, format_of, is_shard_name
from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.selection import select
from murmura.swarm.inputs.data.examples.splits import splits_of

_MAP_CACHE: Final = re.compile(r"(.*/)?cache-[0-9a-f]{16}\w*\.arrow")
"""`datasets` leaves processed copies beside the data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """The keys of `ShardsSpec` that choose files within a subset, and what they leave out."""

    split: str = ""
    reader: int = READER
    skipped: dict[str, list[str]] = field(default_factory=lambda: defaultdict(list))
    """Is filled with file names, by reason."""

    def note_copies(self, names: Iterable[str], kept: Iterable[NamedFile]) -> None:
        self.skipped["a copy of another"] += sorted({*names} - {shard.name for shard in kept})


def training_shards(
    sizes: Mapping[str, int], card: Path | None, subset: str, choice: Choice | None = None
) -> list[str]:
    """Return their names; none if most of the data has another format. Raises DataError.

    Args:
      sizes: the bytes of each file, by relative path.
    """
    choice = choice or Choice()
    visible = [name for name in sorted(sizes) if "/." not in f"/{name}"]
    selection = select([name for name in visible if sizes[name]], card, subset, choice.split)
    files = selection.files
    plain = {name: _as_table(name, choice.reader) for name in files}
    implied = {} if choice.split else splits_of(list(plain.values()))
    training = [n for n in files if (files[n] or implied.get(plain[n])) in (None, "train")]
    caches = {name for name in training if choice.reader > 1 and _MAP_CACHE.fullmatch(name)}
    data = [name for name in training if name not in caches]
    shards = [name for name in data if _has_format(name, choice.reader)]
    for reason, names in {
        "unsupported format": {*data} - {*shards},
        "empty": {name for name in visible if format_of(name) and not sizes[name]},
        "not in the training split": {*files, *selection.unassigned} - {*training},
        "a cache of `datasets`": caches,
    }.items():
        choice.skipped[reason] += sorted(names)
    if 2 * sum(sizes[name] for name in shards) <= sum(sizes[name] for name in data):
        return []
    if strange := [name for name in shards if not is_shard_name(name)]:
        raise DataError(f"rename {shown(strange[0])}: it is too long, or has unusual characters")
    return shards


def _has_format(name: str, reader: int) -> bool:
    return format_of(name) in FIRST_FORMATS if reader == 1 else bool(format_of(name))


def _as_table(name: str, reader: int) -> str:
    """Give a shard an ending by which `splits_of` knows a table."""
    if reader > 1 and (form := format_of(name)):
        return f"{name[: -len(form)]}jsonl"
    return name.removesuffix(".zst")
