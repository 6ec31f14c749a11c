"""Extend what a sample of shards has shown to the others of their source.

Sources are told apart by file names. The order of stored runs depends on these functions.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from fractions import Fraction
from typing import Final

from murmura.protocols.run.data import ShardsSpec
from murmura.protocols.run.files import NamedFile
from murmura.protocols.run.shard_list import format_of
from murmura.swarm.inputs.data.errors import DataError

_NUMBERING: Final = re.compile(r"[0-9a-f]{8}[0-9a-f-]*|[0-9]+")


def groups_of(name: str) -> tuple[str, str, str]:
    """Return patterns for a shard's format, its top directory and its source, from broad to narrow."""
    form = format_of(name)
    stem = _NUMBERING.sub("*", name[: -len(form) - 1])
    top = stem.partition("/")[0] if "/" in stem else "."
    return f"**/*.{form}", f"{top}/**/*.{form}", f"{stem}.{form}"


def allotted_rows(shards: Sequence[NamedFile], data: ShardsSpec, context: int) -> list[int]:
    """Return the rows of each shard. Raises DataError."""
    if max(data.sampled, default=-1) >= len(shards):
        raise DataError(f"data.sampled does not fit a list of {len(shards):,} shards")
    measured = dict(zip(data.sampled, data.sampled_tokens_per_mb, strict=True))
    rows = []
    for shard, nearest in zip(shards, _nearest(shards, data.sampled), strict=True):
        if (density := data.tokens_per_mb.get(format_of(shard.name))) is None:
            raise DataError(f"data.tokens_per_mb has no entry for the format of {shard.name}")
        if sizes := {index: shards[index].byte_count for index in nearest if measured[index]}:
            density = sum(measured[index] * sizes[index] for index in sizes) // sum(sizes.values())
        elif nearest and groups_of(shards[nearest[0]].name) == groups_of(shard.name):
            density = 0  # a source without text, such as statistics beside each shard
        rows.append(max(1, shard.byte_count * density // (1_000_000 * context)))
    return rows


def validation_quotas(
    shards: Sequence[NamedFile], data: ShardsSpec, rows: Sequence[int]
) -> dict[int, int]:
    """Divide the validation rows among shards, by the part of the corpus that each stands for.

    Each gives a row before any gives two, and keeps half of its rows, so the sum may be too small.
    """
    weights = dict.fromkeys(data.sampled[: data.held_out_shards], 1)
    for count, nearest in zip(rows, _nearest(shards, weights), strict=True):
        for index in nearest:
            weights[index] += count // len(nearest)
    quotas = dict.fromkeys(list(weights)[: data.held_out_sequences], 1)
    for _ in range(data.held_out_sequences - len(quotas)):
        if spare := [index for index, quota in quotas.items() if quota < rows[index] // 2]:
            quotas[max(spare, key=lambda i: Fraction(weights[i], 2 * quotas[i] + 1))] += 1
    return quotas


def _nearest(shards: Sequence[NamedFile], sample: Iterable[int]) -> Iterator[list[int]]:
    """For each shard, yield itself if it is sampled, or else the sample of its narrowest group."""
    members: dict[int | str, list[int]] = defaultdict(list)
    for index in sample:
        for group in (index, *groups_of(shards[index].name)):
            members[group].append(index)
    for index, shard in enumerate(shards):
        groups = (index, *reversed(groups_of(shard.name))) if members else ()
        yield next((members[group] for group in groups if group in members), [])
