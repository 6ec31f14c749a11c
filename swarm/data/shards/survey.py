"""Find a corpus, and estimate its size from a few shards."""

from __future__ import annotations

import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from murmura.protocols.run import ShardsSpec
from murmura.protocols.run.data import HUB_NAME
from murmura.protocols.run.files import NamedFile, digest_of, list_of
from murmura.protocols.run.shard_list import SHARD_LIST_BYTES_MAX, format_of
from murmura.swarm.data.corpus.encoding import TokenEncoder
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.shards.cache import Cache
from murmura.swarm.data.shards.directory import hashed, root_of, shard_paths
from murmura.swarm.data.shards.extraction import read_parts
from murmura.swarm.data.shards.hub import HubDataset
from murmura.swarm.data.shards.opening import encode_documents, tokens_digest
from murmura.swarm.data.shards.order import first_shards, rows_of
from murmura.swarm.data.shards.store import Sources, Store, UnreadableShardError

_SAMPLED_SHARDS: Final = 4
_SAMPLED_BYTES: Final = 128 << 20
"""Limits on the sample. It has one shard of each format in any case."""
_UNREADABLE_MAX: Final = 32
"""Per format. This many suggest a wrong column, and the rest of the corpus is not downloaded."""
_PARTS: Final = 32
_PART_BYTES: Final = 16 << 10
"""What is tokenized of each sampled shard."""
_FILL: Final = 0.97
"""Slightly fewer rows are allotted than the estimate would fill, so that nearly all are full."""
_LARGE_SHARD_BYTES: Final = 256 << 20
_VALIDATION_TOKENS: Final = 1 << 19
_VALIDATION_SEQUENCES: Final = 1024


@dataclass(frozen=True, slots=True)
class Located:
    """A corpus whose files have not been read."""

    byte_count: int
    hashed: Callable[[], tuple[NamedFile, ...]]
    pattern: str = ""
    hub: HubDataset | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardSurvey:
    data: ShardsSpec
    shards: tuple[NamedFile, ...]
    sampled: int
    unusable_rows: int
    """In the sampled shards."""
    cache_bytes: int
    """What a node needs at least, if it downloads the shards."""
    unreadable: tuple[str, ...] = ()
    """What is wrong with each shard that the sample passed over."""


def locate_shards(place: str, subset: str) -> Located | None:
    """Return the corpus at a path or at `owner/name[@revision]`; None for other data. Raises DataError."""
    name, _, revision = place.partition("@")
    if HUB_NAME.fullmatch(name) and not (format_of(name) or Path(name).parent.is_dir()):
        hub = HubDataset(name, revision).pinned()
        shards = hub.shards(subset)
        size = sum(shard.byte_count for shard in shards)
        return Located(size, lambda: shards, hub=hub) if shards else None
    pattern = str(Path(place).expanduser().absolute())
    try:
        paths = shard_paths(pattern, subset)
        size = sum(path.stat().st_size for path in paths.values())
    except OSError as error:
        raise DataError(f"cannot read {error.filename}: {error.strerror}") from error
    return Located(size, lambda: hashed(paths), pattern) if paths else None


def survey_shards(
    corpus: Located,
    encoder: TokenEncoder,
    *,
    context: int,
    held_out: float,
    column: str,
    subset: str,
) -> ShardSurvey:
    """Write the `[data]` table, with at most the share `held_out` for validation.

    Raises DataError and OSError.
    """
    shards = corpus.hashed()
    hub = corpus.hub
    if len(list_of(shards)) > SHARD_LIST_BYTES_MAX:
        raise DataError(f"{len(shards):,} shards are too many: merge them, or choose a subset")
    sizes, texts, tokens = Counter[str](), Counter[str](), Counter[str]()  # by format
    with tempfile.TemporaryDirectory(prefix="murmura-survey-") as folder:
        sources = Sources(own=None if hub else root_of(corpus.pattern), hub=hub)
        store = Store(shards, sources, Cache(Path(folder), 1 << 62), column=column)
        sample = _sample(store)
        for index in sample:
            shard = shards[index]
            path = store.fetch(index, ())
            sizes[format_of(shard.name)] += shard.byte_count
            tokens[format_of(shard.name)] += _estimate_tokens(encoder, path)
            texts[format_of(shard.name)] += path.stat().st_size
        digest = tokens_digest(encoder, store.text_path(sample[0]))
    largest = max(shard.byte_count for shard in shards)
    for shard in shards:
        sizes.setdefault(format_of(shard.name), 1)  # a format without any readable shard
    longest = max(s.byte_count * texts[f] // sizes[f] for s in shards for f in [format_of(s.name)])
    data = ShardsSpec(
        kind="shards",
        sha256=digest_of(shards),
        pattern=corpus.pattern,
        hub=hub.name if hub else "",
        revision=hub.revision if hub else "",
        subset=subset,
        column=column,
        tokens_per_mb={f: max(1, int(_FILL * 1e6 * tokens[f] / sizes[f])) for f in sorted(sizes)},
        training_tokens=1,
        mix=2 if largest > _LARGE_SHARD_BYTES else 4,
        tokens_sha256=digest,
    )
    return ShardSurvey(
        data=_split(data, shards, context, held_out),
        shards=shards,
        sampled=len(sample),
        unusable_rows=store.unusable_rows,
        cache_bytes=largest + longest * min(data.mix, len(shards)),
        unreadable=tuple(store.unreadable.values()),
    )


def _sample(store: Store) -> list[int]:
    """Fetch readable shards, starting with the first validation shard. Raises DataError."""
    chosen: list[int] = []
    formats = set()
    size = 0
    for index in map(int, first_shards(len(store.shards))):
        shard = store.shards[index]
        form = format_of(store.shards[index].name)
        fits = len(chosen) < _SAMPLED_SHARDS and size + shard.byte_count <= _SAMPLED_BYTES
        if form in formats and (not fits or _is_exhausted(store, form)):
            continue
        if _is_exhausted(store, form):
            raise _nothing_readable(store)
        with suppress(UnreadableShardError):
            store.fetch(index, ())
            chosen.append(index)
            formats.add(form)
            size += shard.byte_count
    if not chosen:
        raise _nothing_readable(store)
    return chosen


def _is_exhausted(store: Store, form: str) -> bool:
    """Tell whether too many shards of a format were unreadable to try another."""
    failed = (store.shards[index] for index in store.unreadable)
    sizes = [shard.byte_count for shard in failed if format_of(shard.name) == form]
    return len(sizes) >= _UNREADABLE_MAX or (len(sizes) > 1 and sum(sizes) > _SAMPLED_BYTES)


def _nothing_readable(store: Store) -> DataError:
    *others, last = store.unreadable.values()
    return DataError(f"{last}, and {len(others)} more cannot be read either" if others else last)


def _estimate_tokens(encoder: TokenEncoder, path: Path) -> int:
    text = "".join(
        read_parts(path, range(part, part + 1), _PARTS, bytes_max=_PART_BYTES)
        for part in range(_PARTS)
    )
    return len(encode_documents(encoder, text)) * path.stat().st_size // max(1, len(text.encode()))


def _split(
    data: ShardsSpec, shards: Sequence[NamedFile], context: int, held_out: float
) -> ShardsSpec:
    rows = sum(rows_of(shard, data, context) for shard in shards)
    limits = int(held_out * rows), _VALIDATION_TOKENS // context, _VALIDATION_SEQUENCES
    if rows <= (validation := max(1, min(limits))):
        raise DataError(f"the corpus is too small for sequences of {context} tokens")
    return replace(
        data, held_out_sequences=validation, training_tokens=(rows - validation) * context
    )
