"""Find a corpus, and estimate its size from a few shards."""

from __future__ import annotations

import functools
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from murmura.protocols.learning.notes import Say
from murmura.protocols.run import ShardsSpec
from murmura.protocols.run.data import HUB_NAME, CodePage
from murmura.protocols.run.files import NamedFile, digest_of, list_of
from murmura.protocols.run.shard_list import READER, SHARD_LIST_BYTES_MAX, format_of
from murmura.swarm.inputs.data.corpus.encoding import TokenEncoder
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.cache import SHARD, Cache
from murmura.swarm.inputs.data.shards.directory import hashed, root_of, shard_paths
from murmura.swarm.inputs.data.shards.extraction import read_parts
from murmura.swarm.inputs.data.shards.hub import HubDataset
from murmura.swarm.inputs.data.shards.mixture import allotted_rows
from murmura.swarm.inputs.data.shards.opening import encode_documents, tokens_digest
from murmura.swarm.inputs.data.shards.readers import SEPARATOR
from murmura.swarm.inputs.data.shards.sampling import Sample
from murmura.swarm.inputs.data.shards.selection import Choice
from murmura.swarm.inputs.data.shards.store import Sources, Store, UnreadableShardError
from murmura.swarm.inputs.hub.client import HubClient, Meter

_PARTS: Final = 32
_PART_BYTES: Final = 16 << 10
"""What is tokenized of each sampled shard."""
_TEXT_PART_BYTES: Final = 128 << 10
"""What a new tokenizer learns from."""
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
    formats: frozenset[str] = frozenset()
    choice: Choice = field(default_factory=Choice)


@dataclass(frozen=True, slots=True)
class Downloads:
    """Where sampled shards from the Hub wait for the run."""

    folder: Path
    keep: Callable[[Sequence[Path]], None]
    """Replaces the directory's files with copies of these."""


@dataclass(frozen=True, slots=True)
class Reading:
    column: str
    encoding: CodePage = ""
    downloads: Downloads | None = None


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
    missing_sources: tuple[tuple[str, bool], ...] = ()
    """See `Sample.missing_sources`."""


def locate_shards(
    place: str,
    subset: str,
    choice: Choice | None = None,
    say: Say | None = None,
    meter: Meter | None = None,
) -> Located | None:
    """Return the corpus at a path or at `owner/name[@revision]`; None for other data. Raises DataError."""
    choice = choice or Choice()
    name, _, revision = place.partition("@")
    if HUB_NAME.fullmatch(name) and not (format_of(name) or Path(name).parent.is_dir()):
        hub = HubDataset(name, revision, client=HubClient(say=say, meter=meter)).pinned()
        shards = hub.shards(subset, choice)
        size = sum(shard.byte_count for shard in shards)
        formats = frozenset(format_of(shard.name) for shard in shards)
        return Located(size, lambda: shards, "", hub, formats, choice) if shards else None
    pattern = str(Path(place).expanduser().absolute())
    try:
        paths = shard_paths(pattern, subset, choice)
        size = sum(path.stat().st_size for path in paths.values())
    except OSError as error:
        raise DataError(f"cannot read {error.filename}: {error.strerror}") from error

    @functools.cache
    def listed() -> tuple[NamedFile, ...]:
        choice.note_copies(paths, found := hashed(paths))
        return found

    formats = frozenset(map(format_of, paths))
    return Located(size, listed, pattern, None, formats, choice) if paths else None


def survey_shards(
    corpus: Located,
    encoder: TokenEncoder,
    reading: Reading,
    *,
    context: int,
    held_out: float,
    subset: str,
) -> ShardSurvey:
    """Write the `[data]` table, with at most the share `held_out` for validation.

    Raises DataError and OSError.
    """
    shards = corpus.hashed()
    hub = corpus.hub
    with _opened(corpus, reading) as store:
        meter = _Meter(store, encoder)
        sample = Sample(shards, meter.density)
    if not sample.densities:
        raise _nothing_readable(store)
    largest = max(shard.byte_count for shard in shards)
    longest = max(map(meter.text_bytes, shards))
    formats = sorted({format_of(shard.name) for shard in shards})
    data = ShardsSpec(
        kind="shards",
        sha256=digest_of(shards),
        pattern=corpus.pattern,
        hub=hub.name if hub else "",
        revision=hub.revision if hub else "",
        subset=subset,
        column=reading.column,
        tokens_per_mb={form: meter.mean_density(form) for form in formats},
        training_tokens=1,
        mix=2 if largest > _LARGE_SHARD_BYTES else 4,
        tokens_sha256=meter.digest,
        reader=READER,
        encoding=reading.encoding,
        train_split=corpus.choice.split,
        sampled=(*sample.densities, *sample.unreadable),
        sampled_tokens_per_mb=(*sample.densities.values(), *[0] * len(sample.unreadable)),
        held_out_shards=sample.held_out_shards,
    )
    return ShardSurvey(
        data=_split(data, shards, context, held_out),
        shards=shards,
        sampled=len(sample.densities),
        unusable_rows=store.unusable_rows,
        cache_bytes=largest + longest * min(data.mix, len(shards)),
        unreadable=tuple(store.unreadable.values()),
        missing_sources=tuple(sample.missing_sources()),
    )


def sample_texts(corpus: Located, reading: Reading) -> list[str]:
    """Return documents, or pieces of them, from each source. Raises DataError and OSError."""
    texts: list[str] = []

    def read(index: int) -> int:
        try:
            path = store.fetch(index, ())
        except UnreadableShardError:
            return 0
        texts.extend(_excerpts(path, _TEXT_PART_BYTES).split(SEPARATOR))
        path.unlink()
        return 1

    with _opened(corpus, reading) as store:
        if not Sample(store.shards, read).densities:
            raise _nothing_readable(store)
    return texts


@contextmanager
def _opened(corpus: Located, reading: Reading) -> Iterator[Store]:
    shards = corpus.hashed()
    if len(list_of(shards)) > SHARD_LIST_BYTES_MAX:
        raise DataError(f"{len(shards):,} shards are too many: merge them, or choose a subset")
    hub = corpus.hub
    downloads = reading.downloads if hub else None
    own = None if hub else root_of(corpus.pattern)
    sources = Sources(own=own, hub=hub, sample=downloads.folder if downloads else None)
    with tempfile.TemporaryDirectory(prefix="murmura-survey-") as folder:
        cache = Cache(Path(folder), 1 << 62)
        try:
            yield Store(shards, sources, cache, column=reading.column, encoding=reading.encoding)
        finally:
            if downloads:
                downloads.keep(list(cache.folder.glob(f"*{SHARD}")))


class _Meter:
    """Measures shards, and keeps the sums for each format."""

    def __init__(self, store: Store, encoder: TokenEncoder) -> None:
        self._store = store
        self._encoder = encoder
        self._sizes = Counter[str]()
        self._texts = Counter[str]()
        self._tokens = Counter[str]()
        self.digest = ""
        """Of the first readable shard."""

    def density(self, index: int) -> int:
        try:
            path = self._store.fetch(index, ())
        except UnreadableShardError:
            return 0
        shard = self._store.shards[index]
        form = format_of(shard.name)
        tokens = _estimate_tokens(self._encoder, path)
        self._sizes[form] += shard.byte_count
        self._texts[form] += path.stat().st_size
        self._tokens[form] += tokens
        self.digest = self.digest or tokens_digest(self._encoder, path)
        path.unlink()
        return _density(tokens, shard.byte_count)

    def mean_density(self, form: str) -> int:
        return _density(self._tokens[form], self._sizes[form])

    def text_bytes(self, shard: NamedFile) -> int:
        form = format_of(shard.name)
        return shard.byte_count * self._texts[form] // max(1, self._sizes[form])


def _density(tokens: int, byte_count: int) -> int:
    return min(1 << 32, max(1, int(_FILL * 1e6 * tokens / max(1, byte_count))))


def _nothing_readable(store: Store) -> DataError:
    *others, last = store.unreadable.values()
    return DataError(f"{last}, and {len(others)} more cannot be read either" if others else last)


def _excerpts(path: Path, part_bytes: int) -> str:
    parts = (range(part, part + 1) for part in range(_PARTS))
    return "".join(read_parts(path, part, _PARTS, bytes_max=part_bytes) for part in parts)


def _estimate_tokens(encoder: TokenEncoder, path: Path) -> int:
    text = _excerpts(path, _PART_BYTES)
    return len(encode_documents(encoder, text)) * path.stat().st_size // max(1, len(text.encode()))


def _split(
    data: ShardsSpec, shards: Sequence[NamedFile], context: int, held_out: float
) -> ShardsSpec:
    rows = sum(allotted_rows(shards, data, context))
    limits = int(held_out * rows), _VALIDATION_TOKENS // context, _VALIDATION_SEQUENCES
    if rows <= (validation := max(1, min(limits))):
        raise DataError(f"the corpus is too small for sequences of {context} tokens")
    return replace(
        data, held_out_sequences=validation, training_tokens=(rows - validation) * context
    )
