"""How a node starts in a later run of its team, although its command line names an earlier one."""

from __future__ import annotations

import logging
from dataclasses import asdict, replace
from pathlib import Path
from typing import Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.config import EffectiveSettings, NodeConfig, flag_name
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import KEPT_RUN, make_private_dir
from murmura.node.stored.amendments.store import inherit_access
from murmura.node.stored.forecast.memory import check_fits
from murmura.node.stored.run.choice import TEAM
from murmura.node.stored.run.last_run import NAMED
from murmura.node.stored.run.membership import read_invite
from murmura.node.stored.run.relay_pass import keep_pass, stored_pass
from murmura.node.stored.run_file.reading import (
    check_node_options,
    known_here,
    options_of,
    read_run_file,
    refused_pattern,
)
from murmura.node.stored.team.store import RunSettings, Team, Teams
from murmura.node.stored.team.succession import number_namesakes
from murmura.protocols.ids import RunID
from murmura.protocols.network.invite import invite_from_text
from murmura.protocols.owner.team.announcement import content_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.kinds.models.registry import model_kind

log = logging.getLogger(__name__)

_KEYS: Final = tuple(asdict(RunSettings()))


def with_team_run(effective: EffectiveSettings, *, is_restart: bool) -> EffectiveSettings:
    """Return the settings for the run to which this node has moved, if any. Raises NodeError."""
    teams = Teams(effective.paths)
    selected = _selected(effective) if teams.folder.exists() else None
    team = teams.of_run(selected) if selected else None
    if team is None or (entered := team.entered) is None:
        return effective
    later = content_of(entered.announcement)
    follow = effective.setting("follow")
    if selected != later.run and effective.setting("run").origin == NAMED and not follow.is_typed:
        return effective.with_values("flag TEXT", follow=False)
    has_started = effective.paths.kept_run(later.run).exists()
    leads = entered.is_founder and (follow.origin == "default" or not has_started)
    if selected != later.run and not (selected in later.runs and (follow.value or leads)):
        return effective
    is_typed = any(s.is_typed and s.value for s in map(effective.setting, ("join", "run")))
    is_named = is_typed and selected == later.run and not is_restart
    typed = [key for key in _KEYS if effective.setting(key).is_typed]
    values = asdict(entered.settings)
    if is_named:
        values = {key: value for key, value in values.items() if key not in typed}
    elif typed and not is_restart:
        flags = ", ".join(map(flag_name, typed))
        log.warning("ignoring %s, because the command does not name the team's present run", flags)
    if selected != later.run:
        values["new_swarm"] = False
    if entered.is_founder:
        values |= {"run": str(teams.run_file(later.run)), "join": "", "bootstrap": ()}
    else:
        values |= {"run": "", "join": (is_named and effective.config.join) or later.invite}
    is_private = bool(invite_from_text(later.invite).run_key)
    return effective.with_values(TEAM, private=is_private, **values)


def is_team_run(effective: EffectiveSettings) -> bool:
    """Tell whether `with_team_run` has chosen the run."""
    return effective.setting("join").origin == TEAM


def prepare_folder(effective: EffectiveSettings) -> Team:
    """Store what the announcement and the operator say about the chosen run. Raises NodeError."""
    teams = Teams(effective.paths)
    run = _selected(effective)
    team = teams.of_run(run) if run else None
    if team is None or team.entered is None:
        raise ConfigError(f"{effective.config.run} was changed after it was queued", "restore it")
    later = content_of(team.entered.announcement)
    folder = effective.paths.run_dir(later.run)
    invite = invite_from_text(later.invite)
    make_private_dir(folder)
    if invite.run_key:
        write_atomically(folder / "key", invite.run_key)
    if invite.relay and stored_pass(folder) is None:
        keep_pass(folder, invite.relay)
    inherit_access(folder, later.access)
    write_atomically(folder / KEPT_RUN, later.canonical)
    if not team.entered.is_founder:
        number_namesakes(effective.paths, later.runs)
    if (settings := run_settings(effective.config)) != team.entered.settings:
        teams.keep(replace(team, entered=replace(team.entered, settings=settings)))
    return team


def run_settings(config: NodeConfig) -> RunSettings:
    """Return them in a form that holds in any working directory."""
    return replace(
        RunSettings(**{key: getattr(config, key) for key in _KEYS}),
        data=_absolute(config.data),
        model=_absolute(config.model),
        data_folders=tuple(map(_absolute, config.data_folders)),
    )


def skip_reason(run: RunSpec, config: NodeConfig, team: Team) -> str:
    """Say why this node cannot train a run; empty if it can, or is a helper anyway."""
    if not (config.host or config.train):
        return ""
    if refusal := model_kind(run.model).daemon_refusal(run.name):
        return refusal[0]
    ours = map(str, content_of(team.newest).runs)
    if run.start and run.start.run not in ours and not config.run:
        return "it would read the checkpoints of a run that is not this team's"
    options = options_of(config)
    if run.data.shared_file is None and refused_pattern(run, options):
        return (
            "it needs data from this machine; to give it some, get its invite from `murmura invite`"
            " and restart with `murmura run PATH --join INVITE --follow`"
        )
    try:
        check_node_options(run, options)
        check_fits(run, config)
    except ConfigError as error:
        return error.reason
    return ""


def _selected(effective: EffectiveSettings) -> RunID | None:
    config = effective.config
    invite = read_invite(config)
    if not config.run:
        return invite.run if invite else None
    known = known_here(config, effective.paths)
    run = read_run_file(Path(config.run).expanduser(), known=known).run_id
    return run if invite is None or invite.run == run else None


def _absolute(place: str) -> str:
    is_path = place and not place.startswith("{stdlib}")
    return str(Path(place).expanduser().absolute()) if is_path else place
