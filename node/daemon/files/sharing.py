"""Serves the run's model, text and shards to members, as far as this node has them. Torch-free."""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.files.transfers import Transfers
from murmura.node.modes import info_of
from murmura.node.stored.run_file.file_places import OWN_TEXT, text_from_members, who_gets
from murmura.node.stored.run_file.reading import options_of
from murmura.protocols.run import RunSpec, ShardsSpec
from murmura.protocols.run.files import NamedFile, list_of
from murmura.protocols.run.model import ModelDirectory
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.cache import SAMPLE_FOLDER
from murmura.swarm.inputs.data.shards.exchange import Members, ShardExchange
from murmura.swarm.inputs.data.shards.feed import in_thread
from murmura.swarm.inputs.data.shards.opening import SHARD_LIST, sources_of
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.inputs.files.published_file import verified_manifest
from murmura.swarm.inputs.files.sparse_model import stored_manifests
from murmura.swarm.inputs.kinds.opening import save_prepared
from murmura.swarm.inputs.model_files.folder import (
    PARTIAL_LIST,
    SPARSE_SUFFIX,
    check_files,
    is_weight_file,
)
from murmura.swarm.mode_info import NodeOptions
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.manifest import Manifest
from murmura.swarm.runtime.waiting import GrowingPause

log = logging.getLogger(__name__)

_POLL_S: Final = 10.0
_RETRY_MAX_S: Final = 3600.0
"""An attempt may read a whole dataset."""


async def share_files(transfers: Transfers, run: RunSpec, *, shards: bool = True) -> None:
    """Serve the files until cancelled, also after they were deleted and restored.

    Args:
      run: with its model's local path.
      shards: False if a `ShardSupply` serves them.
    """
    async with trio.open_nursery() as nursery:
        if model := run.model.directory:
            nursery.start_soon(_repeat, partial(_offer_model, transfers, run, model))
        if adapters := run.model.adapters:
            file = Path(run.model.adapters_file)
            nursery.start_soon(_repeat, partial(_offer_file, transfers, file, adapters.sha256))
        if text := run.data.shared_file:
            # Whether the run may name a path on this machine is checked only with `train`.
            options = replace(options_of(transfers.config), train=True)
            nursery.start_soon(_repeat, partial(_offer_text, transfers, run, text.sha256, options))
        if run.data.is_streamed and shards:
            nursery.start_soon(_share_shards, transfers, run.data.require(ShardsSpec))


def shard_exchange(transfers: Transfers, data: ShardsSpec) -> ShardExchange:
    sources = sources_of(
        data,
        transfers.data_place,
        uses_token=transfers.config.may_use_hub_token,
        download_bytes_max=transfers.config.fetch_max_mb * 10**6,
        client=transfers.hub,
    )
    if data.shard_list:  # the run was created on this machine
        sources = replace(sources, sample=Path(data.shard_list).parent.parent / SAMPLE_FOLDER)
    members = Members(
        connected=transfers.shuffled_peers,
        is_private=transfers.membership.run_key is not None,
        name_of=transfers.name_of,
    )
    return ShardExchange(
        data, transfers.membership.folder, sources, members, place=transfers.data_place
    )


async def serve_shards(
    transfers: Transfers, exchange: ShardExchange, shards: tuple[NamedFile, ...]
) -> None:
    if transfers.shares_text:
        log.info("text: %s", who_gets(private=transfers.membership.run_key is not None))
        own = exchange.sources.own
        transfers.serves_corpus = own is not None and await in_thread(os.path.exists, own)
    await exchange.serve(transfers.given, shards, shares=transfers.shares_text)


async def _repeat(offer: Callable[[], Awaitable[None]], *, until_done: bool = False) -> None:
    pause = GrowingPause(first_s=_POLL_S, longest_s=_RETRY_MAX_S)
    while True:
        try:
            await offer()
        except (DataError, OSError) as error:  # a node that needs the file reports it
            log.info("not served to members: %s", error)
            pause.double()
        else:
            if until_done:
                return
            pause.reset()
        await trio.sleep(pause.seconds)


async def _offer_model(transfers: Transfers, run: RunSpec, model: ModelDirectory) -> None:
    given = transfers.given
    folder = Path(model.folder)
    if not await trio.Path(folder).is_dir():
        return
    files = await trio.to_thread.run_sync(
        check_files, folder, model.sha256, model.files, abandon_on_cancel=True
    )
    await given.offer_content(model.sha256, list_of(files))
    missing = [file for file in files if not await given.serves(file.sha256)]
    if missing and await trio.Path(folder, PARTIAL_LIST).exists():
        weights = sorted(file for file in files if is_weight_file(file.name))
        manifests = await trio.to_thread.run_sync(_sparse_manifests, run, folder, weights)
        for file, manifest in zip(weights, manifests, strict=False):
            if manifest is not None and not await given.serves(file.sha256):
                given.offer_sparse(folder / (file.name + SPARSE_SUFFIX), manifest)
        missing = [file for file in missing if file not in weights]
    for file in missing:
        if run.model.published and is_weight_file(file.name):  # most members take it from the Hub
            given.offer_on_request(folder / file.name, file.sha256)
        else:
            await given.offer(folder / file.name, file.sha256)


async def _offer_file(transfers: Transfers, path: Path, sha256: str) -> None:
    if await trio.Path(path).exists() and not await transfers.given.serves(sha256):
        await transfers.given.offer(path, sha256)


def _sparse_manifests(
    run: RunSpec, folder: Path, weights: Sequence[NamedFile]
) -> Sequence[Manifest | None]:
    if run.model.published:
        return [verified_manifest(folder, file) for file in weights]
    return stored_manifests(folder, weights, info_of(run.mode).weights_sha256(run))


async def _offer_text(
    transfers: Transfers, run: RunSpec, sha256: str, options: NodeOptions
) -> None:
    """A downloaded text is passed on. The operator's own needs consent."""
    folder = transfers.membership.folder
    if await transfers.given.serves(sha256):
        return
    if (download := text_from_members(run, options, folder)) is not None:
        if download.exists() and not await transfers.given.offer(download, sha256):
            raise DataError(f"{download} is damaged")
    elif transfers.shares_text:
        own = folder / OWN_TEXT
        if not own.exists() or not await transfers.given.offer(own, sha256):
            place = transfers.data_place if options.data == str(own) else options.data
            save = partial(save_prepared, path=place, memory_max_bytes=options.memory_max_bytes)
            await trio.to_thread.run_sync(save, run.data, own)
            if not await transfers.given.offer(own, sha256):
                raise DataError(f"{place} has changed")
        log.info("text: %s", who_gets(private=transfers.membership.run_key is not None))


async def _share_shards(transfers: Transfers, data: ShardsSpec) -> None:
    exchange = shard_exchange(transfers, data)

    async def offer() -> None:
        async with ComputeThread("shards", nice=transfers.config.nice) as hashing:
            shards = await exchange.shard_list(FileFetcher(transfers.caller, hashing))
        await serve_shards(transfers, exchange, shards)

    if transfers.data_place or (transfers.membership.folder / SHARD_LIST).exists():
        await _repeat(offer, until_done=True)
