"""`murmura run`: every setting of node.machine.host.config is one of its flags."""

from __future__ import annotations

import dataclasses
import inspect
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

import click

from murmura.node import exit_codes
from murmura.node.commands.cli.grouped import GroupedCommand, GroupedOption
from murmura.node.commands.cli.setting_options import (
    END,
    OWN_DATA,
    RESTARTS,
    config_option,
    implying,
    load_settings,
    setting_options,
)
from murmura.node.machine.host.config import (
    EffectiveSettings,
)
from murmura.node.machine.host.logs import flush_all, set_up_terminal
from murmura.protocols.network.invite import is_invite
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.hosting.threads import disable_spinning

if TYPE_CHECKING:
    from murmura.node.machine.host.screen import Screen
    from murmura.node.stored.forecast.joining import RunState


@dataclasses.dataclass(frozen=True, slots=True)
class Launcher:
    """The process in which the daemon runs. A simulation passes its own to `entry.run`."""

    environ: Mapping[str, str]
    launch: Callable[..., None]
    """Takes the arguments of `run_daemon`."""
    run_loop: Callable[..., bool] | None = None
    """Replaces `trio.run`; see `run_once`."""

    @classmethod
    def current(cls) -> Launcher:
        """Call it first: creating a run or checking a model may load torch before the daemon does."""
        disable_spinning()
        return click.get_current_context().find_object(cls) or cls(os.environ, _launch)

    def is_restart(self, effective: EffectiveSettings) -> bool:
        """Tell whether the daemon has repeated its own command line, as it does to pause."""
        from murmura.node.stored.run.last_run import RESTARTED, last_run_of

        return self.environ.get(RESTARTED, "") == str(last_run_of(effective.paths))

    def preview(self, effective: EffectiveSettings, screen: Screen) -> tuple[RunSpec, RunState]:
        """Fetch the run of an invite without taking part in it. Raises NodeError."""
        from murmura.node.daemon.assembly.preview import preview

        if self.run_loop is None:  # a simulation keeps its own log
            set_up_terminal(screen, is_brief=True)
        return preview(effective, self.run_loop)


def _launch(effective: EffectiveSettings, **options: Any) -> None:
    from murmura.node.daemon.assembly.daemon import run_daemon
    from murmura.node.machine.host.gpu_memory import gpu_memory_bytes

    gpu_memory_bytes(effective.config.device)  # cached for the event loop
    run_daemon(effective, **options)
    _exit_now()


def _exit_now() -> NoReturn:
    """Exit without interpreter finalization, which takes seconds once torch is loaded.

    Nothing is lost: the daemon has closed its resources, and logs are flushed here.
    """
    flush_all()
    os._exit(exit_codes.OK)


def with_local_model(effective: EffectiveSettings) -> EffectiveSettings:
    """Download the model of the settings, if they name one on the Hub. Raises NodeError."""
    if not effective.config.model:
        return effective
    from murmura.node.commands.create.hub import model_on_disk
    from murmura.node.machine.lifecycle.hub_limits import startup_meter

    with startup_meter(effective.config, effective.paths.state_dir) as meter:
        model = model_on_disk(effective.config.model, meter=meter)
    return effective.with_values(effective.setting("model").origin, model=model)


def selected_run(
    effective: EffectiveSettings,
    *,
    is_restart: bool,
    is_file: bool = False,
    start_over: bool = False,
) -> tuple[EffectiveSettings, RunSpec | None]:
    """Complete the settings, and check them against their run file, if any. Raises NodeError."""
    from murmura.node.stored.moved_files import follow_moves
    from murmura.node.stored.run.last_run import last_run_of, with_last_run
    from murmura.node.stored.team.entering import is_team_run, with_team_run

    follow_moves(effective.paths, last_run_of(effective.paths))
    effective = with_team_run(with_last_run(effective), is_restart=is_restart)
    if not effective.config.run:
        return effective, None
    from murmura.node.commands.cli.text_run import unless_edited
    from murmura.node.stored.forecast.memory import check_fits
    from murmura.node.stored.run.own_files import reading_options
    from murmura.node.stored.run_file.reading import (
        check_node_options,
        known_here,
        options_of,
        read_run_file,
    )

    known = known_here(effective.config, effective.paths)
    run = read_run_file(Path(effective.config.run).expanduser(), known=known)
    follow_moves(effective.paths, run.run_id)
    if not effective.config.join and is_file and not is_team_run(effective):
        effective = unless_edited(effective, run, start_over=start_over)
    reading_options(effective.config, run)
    if is_team_run(effective):
        return effective, run  # the node becomes a helper if it cannot train
    check_node_options(run, options_of(effective.config))
    if not effective.config.yields_to_programs:  # otherwise it is checked once they have ended
        check_fits(run, effective.config)
    return effective, run


@click.command(cls=GroupedCommand)
@click.argument("text", default="")
@setting_options()
@click.option(
    "--export",
    cls=GroupedOption,
    heading=END,
    metavar="PATH",
    type=click.Path(),
    help="Write the final model to PATH, like `murmura export`. PATH is checked before training.",
)
@click.option(
    "--exit-when-done",
    cls=GroupedOption,
    heading=END,
    is_flag=True,
    help="Exit when the run has finished, and with 0 only if any export is complete.",
)
@config_option
@click.option(
    "--new-epoch",
    cls=GroupedOption,
    heading=RESTARTS,
    is_flag=True,
    help="Resume from the available nodes' checkpoints without a quorum (this start only).",
)
@click.option(
    "--start-over",
    cls=GroupedOption,
    heading=RESTARTS,
    is_flag=True,
    help="If the run file or the text has changed, start a new run instead of amending the old one.",
)
@click.option(
    "--yes",
    cls=GroupedOption,
    heading=OWN_DATA,
    is_flag=True,
    help="Do not ask before new data enters a run, although the command does not name both.",
)
def command(
    *,
    config_file: str | None,
    new_epoch: bool,
    start_over: bool,
    text: str,
    yes: bool = False,
    export: str | None = None,
    exit_when_done: bool = False,
    **flags: Any,
) -> None:
    """Run a node in the foreground until Ctrl-C, SIGTERM or `murmura stop`.

    TEXT is a file or directory to train on: this starts a run on it, or resumes that run (see
    `murmura new`). Its run file is generated once and kept in the state directory. TEXT can also
    be a .toml run file, or a name from `murmura runs`. With --join or --run, it is your copy of
    the run's text, or your own data if the run takes that. With none of these, the node
    resumes its last run, with most flags of its last start; it lists them.

    Settings can also come from the settings file or MURMURA_* environment variables; `murmura
    config show` lists them. To ignore an invite that is stored there, pass --join "".
    """
    from murmura.node.commands.cli.consent import check_starting_options, choice_of, confirm_data
    from murmura.node.commands.cli.named_run import with_named_run
    from murmura.node.commands.cli.text_run import on_text, without_reading_options
    from murmura.node.daemon.completion.job import Job
    from murmura.node.machine.lifecycle.hub_limits import startup_meter
    from murmura.node.stored.run.last_run import NAMED
    from murmura.node.stored.run.own_files import reading_options
    from murmura.node.stored.team.entering import is_team_run

    if not flags.get("join") and is_invite(text):
        flags["join"], text = text, ""
    elif not flags.get("join") and is_invite(flags.get("run") or ""):
        flags["join"] = flags.pop("run")
    effective = load_settings(flags, config_file)
    reading_options(effective.config)
    launcher = Launcher.current()
    effective = with_local_model(effective)
    if is_restart := launcher.is_restart(effective):  # the files may have changed meanwhile
        if text and not (effective.config.run or effective.config.join):
            effective = without_reading_options(effective)  # those of own data are stored
        effective = implying(effective, run="", join="", data=flags.get("data") or "")
        text = ""
    is_file = bool(effective.config.run) or Path(text).suffix.lower() == ".toml"
    effective, text = with_named_run(effective, text, start_over=start_over)
    is_file = is_file and effective.setting("run").origin != NAMED
    if text:
        with startup_meter(effective.config, effective.paths.state_dir) as meter:
            effective = on_text(effective, text, start_over=start_over, meter=meter)
    effective, run = selected_run(
        effective, is_restart=is_restart, is_file=is_file, start_over=start_over
    )
    job = None
    if export is not None or exit_when_done:
        job = Job.as_typed(export, exits=exit_when_done)
        if run and is_restart and is_team_run(effective):
            job.keep_earlier_export(run)
        job.check(effective.config, run)
    if not (is_restart or is_team_run(effective)) and (choice := choice_of(effective, run)):
        starting = {"--private": flags.get("private"), "--start-over": start_over}
        check_starting_options(effective, choice, [flag for flag in starting if starting[flag]])
        if not yes:
            confirm_data(effective, choice, names_settings=bool(config_file))
    launcher.launch(effective, new_epoch=new_epoch, job=job)


command.help = inspect.cleandoc(command.help or "")
