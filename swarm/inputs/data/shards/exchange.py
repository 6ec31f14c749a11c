"""Exchanges shards and their list with a run's members. It needs neither torch nor a model."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.run import ShardsSpec
from murmura.protocols.run.files import NamedFile, list_of
from murmura.protocols.run.shard_list import SHARD_LIST_BYTES_MAX
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.cache import FOLDER
from murmura.swarm.inputs.data.shards.directory import KnownHashes
from murmura.swarm.inputs.data.shards.feed import in_thread
from murmura.swarm.inputs.data.shards.fingerprints import (
    difference,
    fingerprints,
    fingerprints_name,
)
from murmura.swarm.inputs.data.shards.opening import (
    SHARD_LIST,
    CorpusMismatchError,
    rebuilt_list,
    save_list,
    stored_list,
)
from murmura.swarm.inputs.data.shards.store import Sources, copy_paths
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.runtime.state.chunks import FetchError

log = logging.getLogger(__name__)

_DONORS_MAX: Final = 16
_NAMED_MAX: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Members:
    """What a node knows of the others."""

    connected: Callable[[], Awaitable[Sequence[PeerID]]]
    """Returns them in the order in which they are asked."""
    is_private: bool
    name_of: Callable[[PeerID], str] = lambda peer: peer.short


class ShardExchange:
    """One node's side of the exchange.

    Args:
      folder: the run's directory.
      place: the operator's copy of the corpus, if any.
    """

    def __init__(
        self, data: ShardsSpec, folder: Path, sources: Sources, members: Members, *, place: str = ""
    ) -> None:
        self.sources = sources
        self._data = data
        self._folder = folder
        self._members = members
        self._place = place
        self._hashes: KnownHashes = {}
        self._donors: list[PeerID] = []
        """The members that last served shards, the latest first."""

    async def shard_list(self, fetcher: FileFetcher) -> tuple[NamedFile, ...]:
        """Get the list from the disk, members, the Hub or a whole copy. Raises DataError."""
        data = self._data
        hub = self.sources.hub
        if shards := await in_thread(stored_list, data, self._folder):
            return shards
        peers = await self._members.connected()
        path = self._folder / SHARD_LIST
        try:
            await fetcher.fetch(
                path, data.sha256, self._asked(peers), bytes_max=SHARD_LIST_BYTES_MAX
            )
        except OSError as error:
            raise DataError(f"the run's shard list cannot be stored: {error.strerror}") from error
        except FetchError as error:
            log.info("shard list not fetched from members: %s", error)
        if shards := await in_thread(stored_list, data, self._folder):
            return shards
        if hub is None and not self._place:
            raise DataError(f"no member serves the run's shard list: {self._advice(peers)}")
        try:
            return await in_thread(rebuilt_list, data, self._place, hub, self._hashes)
        except CorpusMismatchError as error:
            raise DataError(f"{error}{await self._difference(fetcher, error.shards)}") from error

    async def serve(
        self, given: GivenFiles, shards: tuple[NamedFile, ...], *, shares: bool
    ) -> None:
        """Store the list, and serve what members may have.

        Args:
          shares: the operator lets members download the corpus.
        """
        sha256 = self._data.sha256
        try:
            await in_thread(save_list, shards, self._folder / SHARD_LIST)
        except OSError as error:
            log.warning("cannot save the shard list for the next start: %s", error.strerror)
        if shares or self._data.hub:
            await given.offer_content(sha256, await in_thread(list_of, shards))
        else:
            content = await in_thread(fingerprints, shards, sha256)
            await given.offer_content(fingerprints_name(sha256), content)
        if shares:
            by_hash = {shard.sha256: shard for shard in shards}
            given.copies_of = lambda wanted: copy_paths(
                by_hash.get(wanted), self._folder / FOLDER, self.sources
            )

    async def download(self, fetcher: FileFetcher, shard: NamedFile, path: Path) -> None:
        """Get a shard from members. Raises DataError."""
        peers = await self._members.connected()
        try:
            donor = await fetcher.fetch(
                path, shard.sha256, self._asked(peers), bytes_max=shard.byte_count
            )
        except FetchError as error:
            log.info("shard not fetched from members: %s", error)
            raise DataError(f"no member serves it: {self._advice(peers)}") from error
        except OSError as error:
            raise DataError(f"it cannot be stored: {error.strerror or error}") from error
        self._donors = list(dict.fromkeys((donor, *self._donors)))[:_NAMED_MAX]

    def _asked(self, peers: Sequence[PeerID]) -> list[PeerID]:
        """In a large run, the first few peers may not include the only one with the corpus."""
        return [peer for at, peer in enumerate(peers) if at < _DONORS_MAX or peer in self._donors]

    def _advice(self, peers: Sequence[PeerID]) -> str:
        how = "" if self._members.is_private else " with `murmura run --share-text`"
        advice = f"start a member that has the corpus{how}, or pass a copy with `murmura run --data PATH`"
        donors = ", ".join(
            self._members.name_of(peer) + ("" if peer in peers else " (not connected)")
            for peer in self._donors
        )
        return f"shards last came from {donors}; {advice}" if donors else advice

    async def _difference(self, fetcher: FileFetcher, copy: Sequence[NamedFile]) -> str:
        """Fingerprints cannot be verified, so they only improve a message that names their source."""
        sha256 = self._data.sha256
        donors = self._asked(await self._members.connected())
        with suppress(FetchError):
            donor, raw = await fetcher.fetch_untrusted(
                fingerprints_name(sha256), donors, bytes_max=SHARD_LIST_BYTES_MAX
            )
            if found := await in_thread(difference, copy, sha256, raw):
                return f": according to {self._members.name_of(donor)}, {found}"
        return ""
