"""`murmura service`."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import click

from murmura.node.commands.cli.grouped import GroupedCommand, GroupedOption
from murmura.node.commands.cli.setting_options import load_settings, setting_options
from murmura.node.commands.user_service import installing
from murmura.node.commands.user_service.managers import service_manager
from murmura.node.errors import ConfigError, UnavailableError
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.hints import complete_hints
from murmura.protocols.network.codes import TEXT_MAX, compacted
from murmura.protocols.shown import shown


@click.group()
def command() -> None:
    """Run the node in the background, as a systemd user service or a launchd agent."""


@command.command(cls=GroupedCommand)
@setting_options(
    listed=(
        "join",
        "run",
        "data",
        "name",
        "follow",
        "page",
        "threads",
        "upload_mbit_s",
        "traffic_gb_month",
        "schedule_hours",
        "state_dir",
    )
)
@click.option(
    "--config",
    "config_file",
    cls=GroupedOption,
    heading="Files",
    metavar="FILE",
    help="Settings file to copy instead of the default.",
)
def install(*, config_file: str | None, **flags: Any) -> None:
    """Install and start the service, or replace its settings.

    It accepts the settings of `murmura run`, and copies those of the settings file and the
    environment. Without --join or --run, the service resumes this machine's last run. `--join -`
    reads the invite from standard input, which keeps it out of the shell's history.
    """
    if flags.get("join") == "-":
        flags["join"] = read_typed_invite()
    start_service(load_settings(flags, config_file))


def start_service(effective: EffectiveSettings) -> None:
    """Install the service with these settings, and say so. Raises NodeError."""
    title = _checked_run(effective)
    manager = service_manager()
    installing.install(manager, effective)
    keys = [setting.key for setting in effective.settings if setting.origin != "default"]
    for line in (
        f"Started the service for the run {title}. {manager.lifetime()}",
        f"Settings in {installing.settings_file()}: {', '.join(keys) or 'the defaults'}.",
        "`murmura status` shows its progress, and `murmura service logs` its log.",
    ):
        click.echo(complete_hints(shown(line)))
    if effective.config.page:
        click.echo(complete_hints("`murmura status --page` prints the link to its control page."))


@command.command()
def uninstall() -> None:
    """Stop the node gracefully and remove the service. Its runs stay on disk."""
    if installing.uninstall(service_manager()):
        click.echo("Removed the service and its settings. Its runs stay on disk.")
    else:
        click.echo("No service is installed.")


@command.command()
@click.option("-f", "--follow", is_flag=True, help="Keep printing new lines.")
@click.option(
    "-n",
    "--lines",
    type=click.IntRange(0),
    default=100,
    show_default=True,
    metavar="N",
    help="Number of lines.",
)
def logs(*, follow: bool, lines: int) -> int:
    """Print the end of the service's log."""
    manager = service_manager()
    if not manager.file.exists():
        click.echo("No service is installed; `murmura service install` sets one up.", err=True)
    words = manager.log_command(["-n", str(lines), *(["-f"] if follow else [])])
    try:
        return subprocess.run(words, check=False).returncode
    except FileNotFoundError as error:
        raise UnavailableError(f"there is no service log: {words[0]} is not installed") from error


def read_typed_invite() -> str:
    """Read an invite from standard input. Raises ConfigError."""
    if sys.stdin.isatty():
        text = click.prompt("Invite", hide_input=True, err=True)
    else:
        text = sys.stdin.read(2 * TEXT_MAX)
    if not (invite := compacted(text)):
        raise ConfigError("standard input has no invite")
    return invite


def _checked_run(effective: EffectiveSettings) -> str:
    """Return the run's title. A service cannot ask, so this asks for it. Raises NodeError."""
    from murmura.node.commands.cli.consent import check_starting_options, choice_of, confirm_data
    from murmura.node.commands.cli.named_run import with_named_run
    from murmura.node.stored.run.last_run import with_last_run
    from murmura.node.stored.run_file.reading import known_here, read_run_file

    if effective.config.new_swarm:
        raise ConfigError("with --new-swarm, the service would return to step 0 at every start")
    effective, _ = with_named_run(effective, "", start_over=False)
    effective = with_last_run(effective)
    config = effective.config
    run = None
    if config.run:
        run = read_run_file(
            Path(config.run).expanduser(), known=known_here(config, effective.paths)
        )
    choice = choice_of(effective, run)
    if choice is None:
        raise ConfigError(
            "the service has no run to take part in", "add --join INVITE or --run FILE"
        )
    if config.private and effective.setting("private").is_typed:
        check_starting_options(effective, choice, ["--private"])
    confirm_data(effective, choice, names_settings=False)
    return choice.title
