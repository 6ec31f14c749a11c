"""Gets a shard from this machine's copy or the Hub, verifies it, and caches its text."""

from __future__ import annotations

import logging
import shutil
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.run.files import NamedFile
from murmura.protocols.run.shard_list import READER
from murmura.swarm.inputs.data.errors import ContentError, DataError, UnreadableError
from murmura.swarm.inputs.data.shards.cache import SHARD, TEXT, Cache
from murmura.swarm.inputs.data.shards.extraction import extract
from murmura.swarm.inputs.data.shards.hub import HubDataset
from murmura.swarm.runtime.state.checksums import keep_if_intact, sha256_of, write_checksum
from murmura.swarm.runtime.state.files import PARTIAL_SUFFIX

log = logging.getLogger(__name__)

_FROM_HUB: Final = ".hub"
"""Suffix of an incomplete download from the Hub."""


class UnavailableError(DataError):
    """No source has an intact copy of a shard. The message lists what each one lacks."""


class UnreadableShardError(DataError):
    """An intact copy of a shard has no readable text, and no other shard replaces it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    own: Path | None = None
    """The directory that this machine's operator has named."""
    hub: HubDataset | None = None
    download_bytes_max: int = 1 << 62
    """Per shard."""
    sample: Path | None = None
    """The directory with the downloads of `murmura new`, which are moved from there."""


class Store:
    """Shards are given by their index. Methods block, unless they say otherwise."""

    def __init__(
        self,
        shards: Sequence[NamedFile],
        sources: Sources,
        cache: Cache,
        *,
        column: str,
        encoding: str = "",
        reader: int = READER,
    ) -> None:
        self.shards = shards
        self.cache = cache
        self._sources = sources
        self._column = column
        self._encoding = encoding
        self._reader = reader
        self._by_hash = {shard.sha256: shard for shard in shards}
        self.is_stopped = False
        """Setting it makes a fetch fail soon."""
        self._lock = threading.RLock()
        self.downloaded_bytes = 0
        self.unusable_rows = 0
        self.unreadable: dict[int, str] = {}
        """Shard -> what is wrong with it. Replaced on every change, for other threads."""
        self.substitutes: Callable[[int], Iterable[int]] = lambda shard: ()
        """See `Order.substitutes`."""
        self._replaced: dict[int, int] = {}
        self._verified: set[Path] = set()
        """The texts that this process has written or hashed."""

    def source_of(self, shard: int) -> int:
        """Return the shard whose text is used for this one, as far as is known, without blocking."""
        return self._replaced.get(shard, shard)

    def text_path(self, shard: int) -> Path:
        return self.cache.path(self.shards[self.source_of(shard)].sha256, TEXT)

    def has(self, shard: int) -> bool:
        """Tell whether a shard's text is cached, without blocking."""
        return self.text_path(shard) in self.cache

    def has_intact(self, shard: int) -> bool:
        """Tell whether a shard's text can be used. The first call deletes one that is damaged."""
        path = self.text_path(shard)
        with suppress(OSError):  # reading the text reports it
            if path not in self._verified and keep_if_intact(path):
                self._verified.add(path)
        return path.exists()

    def copies_of(self, sha256: str) -> list[Path]:
        """Return where a shard may be on this machine, without blocking."""
        return copy_paths(self._by_hash.get(sha256), self.cache.folder, self._sources)

    def fetch(self, shard: int, keep: Collection[int], *, is_early: bool = False) -> Path:
        """Return the path of a shard's text, keeping those of some others. Raises DataError.

        Args:
          is_early: it is not needed yet, and must leave the room for checkpoints free.
        """
        with self._lock:
            while True:
                source = self._choose_source(shard)
                try:
                    return self._extracted(source, keep, is_early=is_early)
                except ContentError as error:
                    problem = f"the shard {self.shards[source].name} {error}"
                    self.unreadable = self.unreadable | {source: problem}

    def _choose_source(self, shard: int) -> int:
        if self.source_of(shard) in self.unreadable:
            readable = (other for other in self.substitutes(shard) if other not in self.unreadable)
            if (source := next(readable, None)) is None:
                raise UnreadableShardError(f"{self.unreadable[shard]}, and no other can replace it")
            self._replaced[shard] = source
        return self.source_of(shard)

    def _extracted(self, shard: int, keep: Collection[int], *, is_early: bool) -> Path:
        """Raises ContentError and DataError."""
        file = self.shards[shard]
        target = self.text_path(shard)
        with self._writing(shard):
            if self.has_intact(shard):
                return target
            self.cache.record(target)
            source = self._verified_copy(shard, keep, is_early=is_early)
            kept = {source, *map(self.text_path, keep)}

            def growing(size: int) -> None:
                self._check_running()
                self.cache.make_room(size, kept, written=size, is_early=is_early)

            try:
                unusable = extract(
                    source,
                    target,
                    name=file.name,
                    column=self._column,
                    growing=growing,
                    encoding=self._encoding,
                    reader=self._reader,
                )
            except UnreadableError as error:
                # The copy may have changed while it was read.
                if isinstance(error, ContentError) and not _fault(source, file):
                    raise
                raise DataError(f"the shard {file.name} {error}") from error
            write_checksum(target)
            self._verified.add(target)
        self.unusable_rows += unusable
        if unusable:
            log.warning("rows without text: shard=%s rows=%d", file.name, unusable)
        log.info("shard ready: name=%s", file.name)
        return target

    def reserve(self, shard: int, keep: Collection[int], *, is_early: bool = False) -> Path:
        """Return where a download belongs, with room for it. Raises DataError."""
        file = self.shards[shard]
        if file.byte_count > self._sources.download_bytes_max:
            raise DataError(
                f"the shard {file.name} has {file.byte_count / 1e6:,.0f} MB;"
                " `murmura run --fetch-max-mb N` allows that"
            )
        with self._writing(shard):
            self.cache.make_room(file.byte_count, set(map(self.text_path, keep)), is_early=is_early)
        return self.cache.path(file.sha256, SHARD)

    def _verified_copy(self, shard: int, keep: Collection[int], *, is_early: bool) -> Path:
        file = self.shards[shard]
        problems = []
        download, *own = self.copies_of(file.sha256)
        with suppress(OSError):
            if (sample := self._sources.sample) and (sample / download.name).exists():
                shutil.move(sample / download.name, self.reserve(shard, keep, is_early=is_early))
        if not _fault(download, file):
            return download
        download.unlink(missing_ok=True)
        for path in own:
            if not (fault := _fault(path, file)):
                return path
            problems.append(f"{path} {fault}")
            if path.exists():
                log.warning("own copy not used: %s", problems[-1])
        if self._sources.hub is not None:
            self.reserve(shard, keep, is_early=is_early)
            try:
                return self._download(self._sources.hub, file).replace(download)
            except DataError as error:
                problems.append(str(error))
        raise UnavailableError(
            f"the shard {file.name} is unavailable: {'; '.join(problems) or 'it is not on this machine'}"
        )

    def _download(self, hub: HubDataset, file: NamedFile) -> Path:
        def progress(byte_count: int) -> None:
            self.downloaded_bytes += byte_count
            self._check_running()

        path = self.cache.path(file.sha256, _FROM_HUB)
        hub.download(file, path, progress)
        if fault := _fault(path, file):
            path.unlink()
            raise DataError(f"the copy from the Hub {fault}")
        return path

    def _check_running(self) -> None:
        if self.is_stopped:
            raise DataError("the node is stopping")

    @contextmanager
    def _writing(self, shard: int) -> Iterator[None]:
        """Keep the cache's account of a shard's files, which members' downloads change as well."""
        file = self.shards[shard]
        suffixes = (_FROM_HUB, SHARD + PARTIAL_SUFFIX, SHARD, TEXT)
        paths = [self.cache.path(file.sha256, suffix) for suffix in suffixes]
        with self._lock:
            try:
                try:
                    self.cache.refresh()
                    self.cache.record(*paths)
                    yield
                finally:
                    self.cache.record(*paths)
            except OSError as error:
                raise DataError(
                    f"the shard {file.name} cannot be stored: {error.strerror or error}"
                ) from error


def copy_paths(shard: NamedFile | None, cache: Path, sources: Sources) -> list[Path]:
    """Return where a shard may be: in the cache directory, and then in the operator's copy."""
    if shard is None:
        return []
    download = cache / f"{shard.sha256}{SHARD}"
    return [download, sources.own / shard.name] if sources.own else [download]


def _fault(path: Path, shard: NamedFile) -> str:
    """Return what is wrong with a copy, or an empty string."""
    try:
        is_intact = path.stat().st_size == shard.byte_count and sha256_of(path) == shard.sha256
    except OSError as error:
        return f"cannot be read ({error.strerror})"
    return "" if is_intact else "is damaged (its hash differs)"
