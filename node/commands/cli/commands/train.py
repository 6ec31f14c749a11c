"""`murmura train`: `new`, `run`, `invite` and `export` in one command."""

from __future__ import annotations

from functools import partial
from pathlib import Path
from typing import Any, Final

import click

from murmura.node.commands.cli.changed_run import Stored
from murmura.node.commands.cli.commands import new
from murmura.node.commands.cli.commands.run import Launcher, selected_run
from murmura.node.commands.cli.grouped import GroupedCommand, GroupedOption
from murmura.node.commands.cli.internet import settled_for_owner
from murmura.node.commands.cli.next_version import Command, Decision, decide
from murmura.node.commands.cli.options import can_ask, confirming
from murmura.node.commands.cli.setting_options import (
    END,
    RESTARTS,
    config_option,
    defaulting,
    implying,
    load_settings,
    setting_options,
    stay_option,
    typed_options,
)
from murmura.node.commands.cli.text_run import without_reading_options
from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.conflicts import ConflictError
from murmura.node.commands.create.digest import digest
from murmura.node.commands.create.hub import hub_name
from murmura.node.commands.create.kept import kept_path, kept_run_file
from murmura.node.commands.create.kept_report import kept_report
from murmura.node.daemon.completion.job import Job
from murmura.node.daemon.monitoring.brief import Brief, usage_lines
from murmura.node.daemon.monitoring.terminal import is_log_wanted
from murmura.node.machine.control.state_lock import state_lock
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.hints import IS_TRAIN, complete_hints
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.host.screen import Screen
from murmura.node.machine.lifecycle.hub_limits import startup_meter
from murmura.node.stored.exports.destination import default_destination
from murmura.node.stored.run.versions import other_versions
from murmura.node.stored.run_file.file_places import remember_model_folder
from murmura.node.stored.team.entering import is_team_run
from murmura.protocols.learning.notes import Level, Note
from murmura.protocols.network.invite import is_invite
from murmura.protocols.shown import shown

_CHOICES: Final = {
    str(param.name): param
    for param in new.command.params
    if param.name not in ("text", "state_dir")
}
_SUMMARY: Final = {
    "--model MODEL": "Hugging Face model to tune: a name, URL or directory.",
    "-o, --output PATH": "Where to save the result. [default: after DATA]",
    "--epochs N": "Passes over the data.",
    "--learning-rate RATE": "Peak learning rate.",
    "--lora RANK": "Train and save adapters; or else --all-weights.",
    "--members N": "Wait for N machines, including this one.",
    "--stages N": "Split the model across N machines.",
    "--prompt-column NAME": "Column with the question.",
    "--answer-column NAME": "Column with the answer.",
}


@click.command(cls=GroupedCommand, params=list(_CHOICES.values()), summary=_SUMMARY)
@click.argument("places", metavar="DATA", nargs=-1, required=True)
@click.option("--join", hidden=True)
@click.option(
    "-o",
    "--output",
    "--output-dir",
    "--export",
    cls=GroupedOption,
    heading=END,
    metavar="PATH",
    help="Where to save the model. [default: named after the run, in this directory]",
)
@stay_option
@click.option(
    "--node-name",
    cls=GroupedOption,
    heading="Common options",
    metavar="NAME",
    help="Name shown to peers instead of this node's ID, e.g. attic.",
)
@click.option(
    "--print-invite",
    cls=GroupedOption,
    heading="Common options",
    is_flag=True,
    help="Print the secret invite even without a terminal, as in a notebook.",
)
@setting_options(without=(*_CHOICES, "join", "run", "follow", "data", "deliver"))
@click.option(
    "--start-over",
    cls=GroupedOption,
    heading=RESTARTS,
    is_flag=True,
    help="After a change, do not extend the earlier run, and do not bring its members along.",
)
@config_option
def command(
    *,
    places: tuple[str, ...],
    output: str | None,
    stay: bool,
    node_name: str | None,
    start_over: bool,
    print_invite: bool = False,
    config_file: str | None,
    **flags: Any,
) -> None:
    """Train a model on DATA, save it, and say how good it is.

    DATA is a file, a directory or a Hugging Face dataset. Without --model, a small new model
    learns to imitate it. The other options are chosen for the data and the machine.

    The run is private, and others join it with the command that is printed. Ctrl-C saves the
    progress, and the same command resumes, or after a change trains the next version.
    """
    if flags.pop("join") or any(map(is_invite, (*places, flags["model"]))):
        raise click.UsageError("to take part in another's run, use `murmura join INVITE`")
    place = _only_place(places)
    IS_TRAIN.set(True)
    options = typed_options({key: flags.pop(key) for key in _CHOICES})
    options["model"] = hub_name(options["model"], "model")
    effective = defaulting(load_settings(flags | {"name": node_name}, config_file), page=True)
    # Stored settings may describe a run to which this machine is lent.
    effective = implying(effective, run="", join="", data="", model="")
    effective = without_reading_options(effective).with_values("default", follow=False)
    choices = Choices(**options, node=effective.config, confirm=confirming(), may_add_stages=True)
    screen = Screen(may_redraw=not is_log_wanted(effective))
    launcher = Launcher.current()
    report: list[Note] = []
    decision = None
    if not (is_restart := launcher.is_restart(effective)):
        Job.as_typed(output, exits=True).check(effective.config, None)
        place = hub_name(place, "dataset")
        run_file = kept_path(place, effective.paths.generated_runs, choices=choices)
        typed = Command(
            place=place, options=_as_flags(choices), run_file=run_file, start_over=start_over
        )
        decision, report = _planned(effective, typed, choices, screen)
        effective = _on_version(effective, typed, decision)
    effective, run = selected_run(effective, is_restart=is_restart)
    assert run is not None
    is_decided = decision is not None and decision.version.run == run.run_id
    others = (
        decision.others if decision and is_decided else other_versions(effective.paths, run.run_id)
    )
    output = output or str(default_destination(run, [version.run for version in others]))
    job = Job.as_typed(output, exits=not stay)
    job.other_versions = others
    if is_team_run(effective):
        job.keep_earlier_export(run)
    job.check(effective.config, run)
    if decision:
        _carry_out(decision, effective.paths, screen)
        stored = None if effective.config.new_swarm else Stored.of(effective.paths, run.run_id)
        if stored and not stay and job.is_exported(stored.run, effective.paths.run_dir(run.run_id)):
            remember_model_folder(run, effective.paths.run_dir(run.run_id))
            screen.say(f"The run {shown(run.name)} has finished already.")
            screen.say(*map(complete_hints, usage_lines(run, job.export)))
            return
        lines = [f"Resuming {stored}."] if stored else digest(run, choices.model, report)
        screen.say(*(complete_hints(shown(line)) for line in lines))
        effective = settled_for_owner(effective, asks=can_ask())
    brief = Brief(
        screen=screen,
        greets=not is_restart,
        invites=True,
        prints_invite=print_invite,
        export=job.export,
        stays=stay,
        details=report,
    )
    job.on_done = brief.conclude
    job.on_saved = brief.report_saved
    job.on_moved = brief.report_move
    launcher.launch(effective, new_epoch=False, job=job, brief=brief)


def _only_place(places: tuple[str, ...]) -> str:
    place, *further = places
    if Path(place).suffix.lower() == ".toml":
        raise click.UsageError("that is a run file: use `murmura run FILE --export PATH`")
    if further:
        raise click.UsageError(
            "pass one DATA, which may be a directory or a quoted glob, and the model with --model"
        )
    return place


def _as_flags(choices: Choices) -> dict[str, str]:
    """Return `Version.options`. Of an option's names, that of the short help wins."""
    summarized = " ".join(_SUMMARY).split()
    flags = {}
    for key, value in choices.stated.items():
        option = _CHOICES[key]
        names = option.secondary_opts if value is False and option.secondary_opts else option.opts
        values = value if isinstance(value, tuple) else (value,)
        words = (f"{v:.12g}" if isinstance(v, float) else shown(str(v)) for v in values)
        name = next((each for each in names if each in summarized), names[0])
        flags[name] = "" if isinstance(value, bool) else ",".join(words)
    return flags


def _on_version(
    effective: EffectiveSettings, typed: Command, decision: Decision
) -> EffectiveSettings:
    """An amended run has another ID than the plan for the command, and stores no path."""
    planned = typed.planned_run()
    if planned.run_id == decision.version.run:
        return implying(effective, run=str(typed.run_file))
    stored = effective.paths.kept_run(decision.version.run)
    return implying(effective, run=str(stored), data=planned.data.pattern)


def _carry_out(decision: Decision, paths: Paths, screen: Screen) -> None:
    if not decision.is_stored(paths):
        with state_lock(paths):
            decision.store(paths)
    if decision.notice:
        screen.say(shown(decision.notice))


def _planned(
    effective: EffectiveSettings, typed: Command, choices: Choices, screen: Screen
) -> tuple[Decision, list[Note]]:
    """Return which run the command means, and the report of its plan. Raises NodeError."""
    report: list[Note] = []

    def note(line: Note) -> None:
        if line.level is Level.PROGRESS:
            screen.show_status(line)
        else:
            report.append(line)

    busy = screen.busy(
        "Reading the data and the model" if choices.has_model else "Reading the data"
    )
    try:
        with startup_meter(effective.config, effective.paths.state_dir) as meter, busy:
            folder = typed.run_file.parent
            plan = partial(
                kept_run_file, typed.place, folder, choices=choices, meter=meter, say=note
            )
            decision = decide(typed, effective.paths, plan)
    except ConflictError as error:
        raise click.UsageError(error.reason) from error
    return decision, report or kept_report(typed.run_file)
