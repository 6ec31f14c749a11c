"""Choose the files of a dataset that are its training shards."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from murmura.protocols.run.shard_list import format_of, is_shard_name
from murmura.protocols.shown import shown
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.examples.selection import select
from murmura.swarm.data.examples.splits import splits_of


def training_shards(sizes: Mapping[str, int], card: Path | None, subset: str) -> list[str]:
    """Return their names; none if most of the data has another format. Raises DataError.

    Args:
      sizes: the bytes of each file, by relative path.
    """
    visible = [name for name in sorted(sizes) if "/." not in f"/{name}" and sizes[name]]
    files = select(visible, card, subset).files
    unpacked = splits_of([name.removesuffix(".zst") for name in files])
    splits = {name: files[name] or unpacked.get(name.removesuffix(".zst")) for name in files}
    training = [name for name, split in splits.items() if split in (None, "train")]
    shards = [name for name in training if format_of(name)]
    if 2 * sum(sizes[name] for name in shards) <= sum(sizes[name] for name in training):
        return []
    if strange := [name for name in shards if not is_shard_name(name)]:
        raise DataError(f"rename {shown(strange[0])}: it is too long, or has unusual characters")
    return shards
