"""Builds the services that train a run, once it is known."""

from __future__ import annotations

import dataclasses
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from murmura.node.daemon.files.duties import Duties
from murmura.node.daemon.files.run_files import RunFiles
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.security.evidence import EvidenceService
from murmura.node.daemon.training.context import context_of
from murmura.node.daemon.training.helping import Helper
from murmura.node.daemon.training.service import TrainingService, files_of
from murmura.node.errors import NodeError
from murmura.node.modes import build_mode
from murmura.node.services import Service
from murmura.node.stored.amendments.keys import find_key
from murmura.node.stored.forecast.memory import can_hold, fitting_stages, mapping_layers
from murmura.node.stored.forecast.requirements import check_packages
from murmura.node.stored.run.own_files import with_own_files
from murmura.node.stored.run.start import start_lines
from murmura.node.stored.run_file.file_places import remember_model_folder
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.mode import Judging, Mode, RemembersJudges, RunContext

if TYPE_CHECKING:
    from murmura.node.daemon.training.gpu_watch import GpuWatch
    from murmura.swarm.training.learner.learner import Learner

log = logging.getLogger(__name__)


def _has_owner_key(participation: Participation) -> bool:
    try:
        owner = participation.owner_key()
        return owner is not None and bool(find_key(owner, participation.key_directories()))
    except (NodeError, OSError):
        return False


def build_services(participation: Participation) -> Iterable[Service]:
    """Return the services that train the node's run. Loads torch: call it in a thread. Raises NodeError."""
    machine = participation.machine
    if not (machine.config.host or machine.config.train):
        writer = partial(participation.checkpoints.results.store_small, "the start of the run")
        return (Helper(machine, participation.membership, participation.caller, writer),)
    if refusal := model_kind(participation.run.model).daemon_refusal(participation.run.name):
        raise NodeError(*refusal)
    check_packages(participation.run, machine.config)
    from murmura.node.daemon.training.gpu_watch import open_watch  # loads torch

    run = _local_run(participation)
    with mapping_layers(run, machine.config):
        for line in start_lines(run, participation.membership.folder.parent):
            log.info("start: %s", line)
    watches: list[Service] = []
    if gpu := open_watch(machine, run):
        watches.append(gpu)
        if gpu.is_taken:
            watches.append(Duties(participation.transfers))
    context, files = _context(participation, run, gpu)
    if not run.security.verify:
        return (TrainingService(participation, build_mode(context), files, gpu), *watches)
    evidence = participation.evidence or evidence_of(participation)
    mode = build_mode(dataclasses.replace(context, proven=evidence.found))
    assert isinstance(mode, Judging)  # no other run is verified
    evidence.judges = mode.judges
    if isinstance(mode, RemembersJudges):
        evidence.is_judge = mode.is_judge
    training = TrainingService(participation, mode, files, gpu)
    return (training, *watches, *([] if evidence is participation.evidence else [evidence]))


def mode_of(
    participation: Participation, gpu: GpuWatch | None, take_model: Callable[[], Learner | None]
) -> tuple[Mode, RunFiles]:
    """Build the mode of a later phase. Blocks, and raises NodeError."""
    context, files = _context(participation, _local_run(participation), gpu)
    return build_mode(dataclasses.replace(context, take_model=take_model)), files


def _local_run(participation: Participation) -> RunSpec:
    folder = participation.membership.folder
    run = participation.local_run()
    remember_model_folder(run, folder)
    return with_own_files(run, participation.machine.config, folder)


def _context(
    participation: Participation, run: RunSpec, gpu: GpuWatch | None
) -> tuple[RunContext, RunFiles]:
    config = participation.machine.config
    files = files_of(participation, run.mode)
    context = dataclasses.replace(
        context_of(participation, run),
        fitting_stages=fitting_stages(run, config),
        is_owners=_has_owner_key(participation),
        can_hold=can_hold(run, config),
        fetch_weights=files.fetch_stage,
        prefetch_weights=files.prefetch_stage,
        can_fetch_weights=files.is_stage_served,
        has_weights=files.has_stage,
        is_downloading=lambda: files.is_downloading,
        ended=files.end.wait,
        feed=files.shards.feed if files.shards else None,
    )
    if gpu:
        context = dataclasses.replace(context, gpu_full=gpu.ran_out_of_memory)
    return context, files


def evidence_of(participation: Participation) -> EvidenceService:
    """Evidence holds within one phase: after a rewind, honest peers sign the same versions again."""
    machine = participation.machine
    phase = participation.run.phase_id
    key = participation.membership.run_key
    caller = participation.phase_caller()
    return EvidenceService(
        machine.host, caller, phase, key, machine.rates, machine.banning, owns_caller=True
    )
