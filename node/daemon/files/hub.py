"""A node's access to the Hub model that its run names."""

from __future__ import annotations

import shutil
from pathlib import Path

import trio

from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run import model_store
from murmura.protocols.run.files import list_of
from murmura.protocols.run.model import HubRevision, ModelSettings
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.chunk_sources import HubSource
from murmura.swarm.inputs.files.hub_model import SMALL_BYTES_MAX, HubModel
from murmura.swarm.inputs.hub.client import HubClient
from murmura.swarm.inputs.huggingface.hub import confirm_origin
from murmura.swarm.runtime.state.files import replacing, write_all


def hub_source(
    model: ModelSettings, config: NodeConfig, client: HubClient | None = None
) -> HubSource | None:
    if (origin := model.published) is None:
        return None
    return HubSource(
        HubModel.at(
            origin.name, origin.revision, uses_token=config.may_use_hub_token, client=client
        )
    )


async def store_small_files(hub: HubSource, folder: Path, sha256: str, bytes_max: int) -> bool:
    """Try to give a run's directory its model without weights. Raises OSError."""
    if not hub.is_available:
        return False
    try:
        await trio.to_thread.run_sync(
            _download, hub.model, folder, sha256, bytes_max, abandon_on_cancel=True
        )
    except DataError as error:
        hub.failed(str(error))
        return False
    return True


def _download(model: HubModel, folder: Path, sha256: str, bytes_max: int) -> None:
    # Not where members' files arrive, because these are unverified until all are there.
    coming = folder / "model.unverified"
    shutil.rmtree(coming, ignore_errors=True)
    coming.mkdir(mode=0o700)
    try:
        limit = min(bytes_max, SMALL_BYTES_MAX)
        files = model.write_small_files(coming, sha256=sha256, bytes_max=limit)
        confirm_origin(coming, HubRevision(model.repository.name, model.repository.revision))
        with replacing(folder / model_store.FILE_LIST) as file:
            write_all(file, list_of(files))
        model_store.store(folder, coming, published=True)
    finally:
        shutil.rmtree(coming, ignore_errors=True)
