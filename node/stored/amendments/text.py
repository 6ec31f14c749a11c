"""The text of an amended run, which a node keeps in the form that members exchange."""

from __future__ import annotations

from dataclasses import replace

from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.paths import KEPT_RUN, make_private_dir
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.run_file.file_places import OWN_TEXT, TEXT
from murmura.protocols.run import ExamplesSpec


def stage_own_text(store: Store, data: ExamplesSpec, place: str) -> None:
    """Copy a phase's data from this machine's files. Raises DataError if they differ, and OSError."""
    from murmura.swarm.inputs.kinds.opening import save_prepared

    make_private_dir(store.files)
    save_prepared(data, store.staged_text(data.sha256, own=True), path=place)


def with_amended_text(config: NodeConfig, store: Store) -> NodeConfig:
    """Point the settings at the stored text, if an amendment has replaced the run's data."""
    phase = store.active().phase
    folder = store.folder
    if phase is None or phase.data is None:
        return config
    if (folder / OWN_TEXT).exists():
        return replace(config, data=str(folder / OWN_TEXT))
    if (folder / TEXT).exists():  # which a node uses when nothing names another place
        return replace(config, data="", run=config.run and str(folder / KEPT_RUN))
    return config
