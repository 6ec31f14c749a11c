"""Keeps data out of a run that the user of `murmura run` may not have meant."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path

import click
import psutil

from murmura.node.commands.cli.options import can_ask
from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import EffectiveSettings
from murmura.node.machine.host.hints import complete_hints
from murmura.node.machine.host.systemd import Supervisor
from murmura.node.stored.run.choice import Choice
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.last_run import last_data_of
from murmura.node.stored.run.membership import read_invite
from murmura.node.stored.run.own_files import added_files, stored_place
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted, shown
from murmura.swarm.inputs.data.examples.report import listed


def choice_of(effective: EffectiveSettings, run: RunSpec | None) -> Choice | None:
    """Return the run of the run file or the invite, if there is either. Raises ConfigError."""
    invite = read_invite(effective.config)
    join = effective.setting("join")
    if invite is None:
        return Choice.of(effective, run.run_id, run) if run else None
    if run and run.run_id != invite.run and join.is_configured:
        raise ConfigError(
            f"{join.source} has an invite to another run than that of {effective.config.run}",
            'remove the invite, or ignore it for this start with `murmura run FILE --join ""`',
        )
    spec = run or stored_spec(effective.paths.run_dir(invite.run), invite.run)
    return Choice.of(effective, invite.run, spec)


def check_starting_options(
    effective: EffectiveSettings, choice: Choice, options: Sequence[str]
) -> None:
    """Raise ConfigError if these options ask for a new run, but an existing one would be joined."""
    setting = choice.setting
    invite = read_invite(effective.config)
    has_new_data = _has_new_data(effective, choice)
    has_stored_invite = setting.key == "join" and setting.is_configured
    returns = not setting.is_typed and effective.paths.run_dir(choice.run_id).exists()
    brings_data = has_new_data and effective.setting("data").is_typed
    if options and (has_stored_invite or (returns and brings_data)):
        raise ConfigError(
            f"{options[0]} is for a new run, but this command would join the run {choice.title}",
            f"{choice.reason}. To start a new run: {_new_run_command(effective, options)}",
        )
    if "--private" in options and has_new_data and invite and not invite.is_secret:
        raise ConfigError(
            f"the run {choice.title} is public, and --private does not change that",
            "omit --private to join it anyway",
        )


def confirm_data(effective: EffectiveSettings, choice: Choice, *, names_settings: bool) -> None:
    """Ask before new data enters a run, unless the command names both. Raises ConfigError, Abort.

    Args:
      names_settings: the command names its settings file.
    """
    run = choice.setting
    data = effective.setting("data")
    if run.is_typed and data.is_typed:
        return
    if run.is_from_environment and data.is_from_environment:
        return  # a container, whose terminal may be unattended
    is_deployed = names_settings or run.is_from_environment or data.is_from_environment
    if (is_deployed or Supervisor().is_present) and not (can_ask() or _is_in_login_session()):
        return  # a service, whose settings are its operator's answer
    if _has_new_data(effective, choice):
        origin = f" (from {data.source})" if data.is_configured else ""
        _ask(effective, choice, f"{shown(data.value)}{origin} would enter the run {choice.title}")
    elif not run.is_typed:
        _confirm_added_files(effective, choice)


def _confirm_added_files(effective: EffectiveSettings, choice: Choice) -> None:
    folder = effective.paths.run_dir(choice.run_id)
    place = _place(effective) if effective.config.data else stored_place(folder)
    if added := added_files(folder, place):
        files = shown(f"{counted(len(added), 'new file')} in {place} ({listed(added)})")
        _ask(effective, choice, f"{files} would enter the run {choice.title}")


def _ask(effective: EffectiveSettings, choice: Choice, what: str) -> None:
    if not can_ask():
        raise ConfigError(
            what,
            f"{choice.reason}. Add --yes to confirm this, or start a new run:"
            f" {_new_run_command(effective)}",
        )
    new_run = complete_hints(_new_run_command(effective))
    click.echo(
        f"{what}, because {choice.reason}.\n"
        "Its members may recover your data from what this node trains.\n"
        f"To start a new run instead: {new_run}",
        err=True,
    )
    click.confirm("Use this data in that run?", abort=True, err=True)


def _has_new_data(effective: EffectiveSettings, choice: Choice) -> bool:
    """A run on shared data takes nothing but the data that has its hash."""
    if not effective.config.data or (choice.spec and not choice.spec.has_own_data):
        return False
    paths = effective.paths
    run = choice.run_id
    return _place(effective) not in (last_data_of(paths, run), stored_place(paths.run_dir(run)))


def _place(effective: EffectiveSettings) -> str:
    return str(Path(effective.config.data).expanduser().absolute())


def _new_run_command(effective: EffectiveSettings, options: Sequence[str] = ()) -> str:
    words = ["murmura run", shlex.quote(shown(effective.config.data or "PATH")), *options]
    words += [f'--{key} ""' for key in ("join", "run") if effective.setting(key).is_configured]
    return f"`{' '.join(words)}`"


def _is_in_login_session() -> bool:
    """Also true under `nohup`, and with redirected output."""
    return psutil.Process().terminal() is not None
