"""`murmura join`: check a run against this machine, agree on limits, and take part."""

from __future__ import annotations

import shutil
from collections.abc import Sequence
from typing import Any, Final

import click

from murmura.node.commands.cli import lending
from murmura.node.commands.cli.commands.run import Launcher, selected_run, with_local_model
from murmura.node.commands.cli.commands.service import read_typed_invite, start_service
from murmura.node.commands.cli.consent import choice_of, confirm_data
from murmura.node.commands.cli.grouped import GroupedCommand, GroupedOption
from murmura.node.commands.cli.internet import settled_for_guest
from murmura.node.commands.cli.options import can_ask
from murmura.node.commands.cli.setting_options import (
    END,
    config_option,
    defaulting,
    implying,
    load_settings,
    setting_options,
    stay_option,
)
from murmura.node.commands.cli.text_run import own_copy
from murmura.node.daemon.completion.job import Job
from murmura.node.daemon.monitoring.brief import Brief
from murmura.node.daemon.monitoring.terminal import is_log_wanted
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import make_private_dir
from murmura.node.machine.host.screen import Screen
from murmura.node.machine.lifecycle.hub_limits import startup_meter
from murmura.node.stored.moved_files import follow_moves
from murmura.node.stored.run.last_flags import restored_flags
from murmura.node.stored.run.last_run import UNCONFIRMED, with_last_start
from murmura.node.stored.run.membership import read_invite
from murmura.node.stored.team.entering import with_team_run
from murmura.protocols.network.invite import PREFIX, is_invite
from murmura.protocols.shown import shown

_SUMMARY: Final = {
    "--name NAME": "Name shown to the other members.",
    "--schedule-hours HOURS": "Train only then, e.g. 22:00-07:00.",
    "--traffic-gb-month GB": "Pause after this much traffic in a month.",
    "--upload-mbit-s N": "Upload bandwidth limit.",
    "--device DEVICE": "cpu, cuda, cuda:N or all. [default: auto]",
    "--follow": "Also take part in the owner's later runs.",
    "--service": "Run in the background, also after a reboot.",
    "-o, --output PATH": "Save the trained model there.",
    "-y, --yes": "Ask nothing.",
}


@click.command(cls=GroupedCommand, summary=_SUMMARY)
@click.argument("words", metavar="[DATA] INVITE", nargs=-1, required=True)
@click.option("-y", "--yes", is_flag=True, help="Ask nothing.")
@click.option("--service/--no-service", default=None, help=_SUMMARY["--service"])
@setting_options(without=("join", "run", "private", "new_swarm"))
@click.option(
    "-o",
    "--output",
    "--export",
    cls=GroupedOption,
    heading=END,
    metavar="PATH",
    help="Save the trained model there.",
)
@stay_option
@config_option
def command(
    *,
    words: Sequence[str],
    yes: bool,
    service: bool | None,
    output: str | None,
    stay: bool,
    config_file: str | None,
    **flags: Any,
) -> None:
    """Lend this machine to the run of INVITE, until that run has finished.

    Before any download, it checks the packages, memory, disk and limits, and says what the run
    costs. In a terminal, it then asks for your hours. Ctrl-C saves the progress, and the same
    command resumes.

    DATA is for a run that does not share its data. `-` reads the invite from standard input.
    """
    if output and (service or flags["follow"]):
        raise click.UsageError(
            "--output is for one run here, so it excludes --service and --follow"
        )
    effective = defaulting(load_settings(flags, config_file), page=True)
    if not stay:
        effective = defaulting(effective, deliver=True)
    screen = Screen(may_redraw=not is_log_wanted(effective))
    launcher = Launcher.current()
    job = Job.as_typed(output, exits=not stay)
    if output:
        effective = implying(effective, follow=False)
        job.check(effective.config, None)
    if is_restart := launcher.is_restart(effective):
        effective = implying(effective, run="", join="", data="")
    else:
        offer = lending.Offer(asks=can_ask() and not yes, service=False if output else service)
        effective, service = _agreed(_with_arguments(effective, words), offer, screen, yes=yes)
    if service:
        start_service(effective)
        return
    effective, _ = selected_run(with_local_model(effective), is_restart=is_restart)
    stays = stay or effective.config.follow
    brief = Brief(screen=screen, greets=not is_restart, export=job.export, stays=stays)
    job.on_done = brief.conclude
    job.on_saved = brief.report_saved
    launcher.launch(
        effective, new_epoch=False, job=job if output or not stays else None, brief=brief
    )


def _with_arguments(effective: EffectiveSettings, words: Sequence[str]) -> EffectiveSettings:
    """Apply the invite and the data, in either order. Raises NodeError."""
    if tuple(words[:2]) == ("murmura", "join") and words[2:]:  # a pasted command
        words = words[2:]
    invite = next((word for word in words if is_invite(word) or word == "-"), words[-1])
    data = [word for word in words if word != invite]
    if len(data) + effective.setting("data").is_typed > 1:
        raise click.UsageError("pass at most one DATA, and quote an invite that contains spaces")
    invite = read_typed_invite() if invite == "-" else invite
    effective = implying(effective, run="", join=invite[max(0, invite.find(PREFIX)) :])
    if read_invite(effective.config) is None:
        raise click.UsageError("the invite is empty")
    if not data:
        return effective
    with startup_meter(effective.config, effective.paths.state_dir) as meter:
        return implying(effective, data=own_copy(effective.config, data[0], meter))


def _agreed(
    effective: EffectiveSettings, offer: lending.Offer, screen: Screen, *, yes: bool
) -> tuple[EffectiveSettings, bool]:
    """Return the lender's settings, and whether to install the service. Raises NodeError, Abort."""
    choice = choice_of(effective, None)
    assert choice is not None
    if not yes:
        confirm_data(effective, choice, names_settings=False)
    if choice.spec is None:  # this node may have entered the team at a later run
        later = choice_of(with_team_run(effective, is_restart=True), None)
        choice = later if later and later.spec else choice
    folder = effective.paths.run_dir(choice.run_id)
    unconfirmed = folder / UNCONFIRMED
    resumes = choice.spec is not None and not unconfirmed.exists()
    effective = settled_for_guest(effective, asks=offer.asks and not resumes)
    if resumes:
        follow_moves(effective.paths, choice.run_id)
        effective = with_last_start(effective, choice.run_id)
        flags = restored_flags(effective)
        screen.say(shown(f"Resuming the run {choice.title}{flags and f', with {flags}'}."))
        return effective, bool(offer.service)
    is_new = not folder.exists() or unconfirmed.exists()
    try:
        if is_new:  # a signal may end the process during the questions
            make_private_dir(effective.paths.state_dir)
            make_private_dir(folder)
            write_atomically(unconfirmed, b"")
        with screen.busy("Asking the members about the run"):
            run, state = Launcher.current().preview(effective, screen)
        describe = lending.checked_costs if run.run_id == choice.run_id else lending.later_costs
        screen.say(*describe(run, state, effective, folder))
        settled = offer.settled(effective)
    except BaseException:
        if is_new:  # otherwise `murmura run` would resume a run that was never joined
            shutil.rmtree(folder, ignore_errors=True)
        raise
    unconfirmed.unlink(missing_ok=True)
    if is_new and run.run_id != choice.run_id:
        shutil.rmtree(folder, ignore_errors=True)
    return settled
