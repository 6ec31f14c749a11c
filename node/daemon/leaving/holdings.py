"""Lists what a node has of its run, apart from what its running mode hands over. Torch-free."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.mode_duty import DutyService
from murmura.node.daemon.training.service import TrainingService
from murmura.node.modes import info_of
from murmura.node.stored.checkpoints.judged import judged_inventory
from murmura.node.stored.run_file.file_places import OWN_TEXT, TEXT
from murmura.protocols.run import ShardsSpec
from murmura.protocols.run.traits import Feature
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.opening import stored_list
from murmura.swarm.inputs.model_files.folder import check_files, has_hash
from murmura.swarm.mode import NotReadyError, ServesResults

_SHARDS_CHECKED: Final = 16
"""A member hashes each shard that it is asked for, so the corpus is sampled."""


@dataclass(slots=True)
class Holdings:
    files: dict[str, str] = field(default_factory=dict)
    """The hash of each file that a member must serve, and what it belongs to."""
    step: int | None = None
    """The step that a member's model must have reached."""
    fixed: list[str] = field(default_factory=list)
    """What no member can take from this node now."""
    of_mode: list[str] = field(default_factory=list)
    """What the running mode hands over afterwards, if there is a member to take it."""


async def holdings_of(participation: Participation, *, mode_hands_over: bool) -> Holdings:
    """Raises NotReadyError."""
    run = participation.run
    info = info_of(run.mode)
    stored = await trio.to_thread.run_sync(judged_inventory, participation.membership.folder, run)
    parts = info.checkpoint_parts(run)
    has_stages = info.stages(run) > 0
    is_divided = has_stages or len(parts) > 1
    paced = [c for c in stored.states if not is_divided or c.manifest.part in parts[:1]]
    step = min(run.training.steps, max((c.manifest.version for c in paced), default=0))
    progress = participation.progress()
    if progress.in_run and progress.step is not None:
        step = progress.step

    held = Holdings(files=await trio.to_thread.run_sync(_data_files, participation, step))
    base = await trio.to_thread.run_sync(_base_files, participation)
    if is_divided and (stored.has_weights or (has_stages and base)):
        (held.of_mode if mode_hands_over else held.fixed).append("its parts of the model")
    if has_stages:
        return held
    held.files |= base
    if stored.start is not None and step <= run.first_step:
        held.step = run.first_step or None
    if not run.traits.has(Feature.SHARED_MODEL):
        _add_results(participation, held, step)
    elif step > run.first_step:
        held.step = step
    return held


def _add_results(participation: Participation, held: Holdings, step: int) -> None:
    services = participation.machine.services
    training = services.find(TrainingService)
    duty = services.find(DutyService)
    owners = (training.serves_results() if training else None, duty.duty if duty else None)
    found = [owner.result_files() for owner in owners if isinstance(owner, ServesResults)]
    if found and all(files is None for files in found):
        raise NotReadyError("this node has not loaded the run's results yet")
    for files in found:
        held.files |= files or {}
    if 0 < step < participation.run.training.steps or (training and training.unstored()):
        held.fixed.append(f"its own unpublished work of {step:,} steps")


def _base_files(participation: Participation) -> dict[str, str]:
    """A published model stays on the Hub."""
    model = participation.local_run().model
    held = {}
    if model.adapters and has_hash(Path(model.adapters_file), model.adapters.sha256):
        held[model.adapters.sha256] = "the initial adapters"
    if (local := model.directory) and not model.published and Path(local.folder).is_dir():
        with suppress(DataError, OSError):  # a damaged copy is no loss
            files = check_files(Path(local.folder), local.sha256, local.files)
            held |= {file.sha256: "the base model" for file in files}
    return held


def _data_files(participation: Participation, step: int) -> dict[str, str]:
    """Only data that this node shares: otherwise every member has brought its own copy."""
    run = participation.run
    folder = participation.membership.folder
    transfers = participation.transfers
    if text := run.data.shared_file:
        has_own = bool(transfers.data_place) or (folder / OWN_TEXT).exists()
        if (folder / TEXT).exists() or (has_own and transfers.shares_text):
            return {text.sha256: "the run's data"}
    if transfers.serves_corpus and run.data.needs_copy and step < run.training.steps:
        shards = stored_list(run.data.require(ShardsSpec), folder)
        sample = shards[:: -max(1, len(shards) // _SHARDS_CHECKED)]
        return {shard.sha256: "the whole corpus" for shard in sample}
    return {}
