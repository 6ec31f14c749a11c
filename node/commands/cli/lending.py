"""What `murmura join` tells a lender about a run, and what it asks."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import click

from murmura.node.commands.cli.setting_options import implying
from murmura.node.commands.create.digest import describe_run
from murmura.node.commands.user_service.managers import service_manager
from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig
from murmura.node.modes import info_of
from murmura.node.stored.forecast.cpu_speed import measured_node
from murmura.node.stored.forecast.disk import DiskUse
from murmura.node.stored.forecast.hardware import Hardware
from murmura.node.stored.forecast.job import job_seconds
from murmura.node.stored.forecast.joining import RunState, prospect
from murmura.node.stored.forecast.memory import expected_peak, local_memory
from murmura.node.stored.forecast.plan import estimate
from murmura.node.stored.forecast.requirements import (
    Storage,
    check_machine,
    check_room,
    unfit_reason,
)
from murmura.node.stored.forecast.traffic import traffic_summary
from murmura.node.stored.run.own_files import reading_options
from murmura.node.stored.run_file.reading import check_node_options, options_of
from murmura.protocols.member.pausing import hours_from_text
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import duration, shown, size_text
from murmura.swarm.inputs.kinds.models.registry import model_kind

_ALWAYS: Final = "always"


def checked_costs(
    run: RunSpec, state: RunState, effective: EffectiveSettings, folder: Path
) -> list[str]:
    """Describe the run and its costs. Raises ConfigError if this machine cannot take part."""
    config = effective.config
    title = f"The run {shown(run.name)} trains {describe_run(run)}."
    if not (config.host or config.train) or (config.follow and unfit_reason(run, config, folder)):
        return [title]  # a follower says why it skips the run
    if refusal := model_kind(run.model).daemon_refusal(run.name):
        raise ConfigError(*refusal)
    if run.has_own_data and config.train and not config.data:
        raise ConfigError(
            "each member of this run trains on its own data", "use `murmura join DATA INVITE`"
        )
    reading_options(config, run)
    check_node_options(run, options_of(config))
    check_machine(run, config, folder)
    storage = Storage.of(run, config, folder)
    check_room(storage, config, folder)
    return [title, *_costs(run, state, config, storage)]


def later_costs(
    run: RunSpec, state: RunState, effective: EffectiveSettings, folder: Path
) -> list[str]:
    """Like `checked_costs`, for the run to which the invite's team has moved."""
    name = shown(run.name)
    if not effective.config.follow:
        raise ConfigError(
            f"this invite's team has moved on to the run {name}",
            "ask for a new invite, or use `murmura join INVITE --follow` for all of the team's runs",
        )
    moved = f"This invite's team has moved on to the run {name}."
    if run.has_own_data:  # data never passes to a later run, so the node says why it skips this one
        return [moved]
    return [moved, *checked_costs(run, state, implying(effective, data=""), folder)]


def _costs(run: RunSpec, state: RunState, config: NodeConfig, storage: Storage) -> Iterator[str]:
    memory = expected_peak(run, config)
    needs = [f"Memory: about {memory}."] if memory else []
    if storage.download_bytes is None:
        needs.append(f"Download: unknown yet, {size_text(config.fetch_max_mb * 1e6)} at most.")
    elif storage.download_bytes:
        size = size_text(storage.download_bytes)
        if storage.download_bytes_max > storage.download_bytes:
            size += f" to {size_text(storage.download_bytes_max)},"
        needs.append(f"Download: {size} and the data.")
    info = info_of(run.mode)
    seconds = math.inf
    forecast = []
    if info.estimate and run.model.transformer:
        nodes = max(state.trainers + 1, info.nodes_to_start(run))
        hardware = measured_node(config, run.model.transformer.width)
        found = estimate(run, hardware, nodes)
        seconds = job_seconds(run, found.seconds, found.active_nodes or nodes, hardware)
        forecast.append(
            f"Time: about {duration(seconds)} in all, on {nodes} machines like this one."
        )
        if config.train:
            forecast.append(f"Role: {_role(run, state, hardware)}.")
        forecast.append(f"Traffic: {traffic_summary(run, hardware, nodes)}.")
    disk = max(storage.download_bytes or 0, storage.download_bytes_max)
    if storage.checkpoint_bytes and (model := run.model.transformer):
        host = local_memory(config)
        use = DiskUse.of(run, model, config.checkpoints_kept, memory=host, seconds=seconds)
        disk += use.state_bytes
    if disk:
        needs.append(f"Disk: about {size_text(disk)}.")
    if needs:
        yield " ".join(needs)
    yield from forecast
    if run.has_own_data and config.train:
        yield f"Your data stays here, but {info.sends} can reveal its content."


def _role(run: RunSpec, state: RunState, hardware: Hardware) -> str:
    if state.step >= run.training.steps:
        return "none, because the run has finished; this machine fetches the result"
    if state.trainers < (needed := info_of(run.mode).nodes_to_start(run)):
        return f"trains; the run needs {needed} machines, and has {state.trainers}"
    if run.has_own_data:
        return "trains on its own data, which adds to the model and does not shorten the run"
    found = prospect(run, hardware.speed(run), state)
    left = f"about {duration(found.seconds_left)} left after step {state.step:,}"
    if found.saves:
        return f"trains, if its link and speed are as forecast; of {left}, that saves {found.saves:.0%}"
    role = "probably a spare" if found.is_spare else "trains"
    if found.is_too_late:
        return f"{role}; with {left}, its download would end too late to help"
    return f"{role}; with {hardware.link}, the run would not end sooner ({left})"


@dataclass(frozen=True, slots=True, kw_only=True)
class Offer:
    asks: bool
    service: bool | None
    """None if the command leaves it open."""

    def settled(self, effective: EffectiveSettings) -> tuple[EffectiveSettings, bool]:
        """Ask what no setting answers. Also return whether to install the service. Raises Abort."""
        if not self.asks:
            return effective, bool(self.service)
        if effective.setting("schedule_hours").origin == "default":
            question = "Hours to train, such as 22:00-07:00 (Ctrl-C cancels)"
            if hours := click.prompt(question, _ALWAYS, value_proc=_hours):
                effective = implying(effective, schedule_hours=hours)
        is_open = effective.setting("follow").origin == "default"
        if is_open and click.confirm("Also take part in this owner's later runs?"):
            effective = implying(effective, follow=True)
        if self.service is None and _has_service_manager():
            return effective, click.confirm("Run in the background, also after a reboot?")
        return effective, bool(self.service)


def _hours(answer: str) -> tuple[str, ...]:
    if answer.strip().lower() in (_ALWAYS, ""):
        return ()
    spans = tuple("".join(answer.split()).split(","))
    try:
        for span in spans:
            hours_from_text(span)
    except ValueError as error:
        raise click.BadParameter(str(error)) from error
    return spans


def _has_service_manager() -> bool:
    try:
        service_manager().check()
    except NodeError:
        return False
    return True
