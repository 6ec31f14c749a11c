"""Decides what a `murmura train` command means, given those before it.

| Compared with the stored versions of its job | Result |
|---|---|
| The same data and options as one of them | That version resumes, and is the newest again. |
| Only longer than the newest | That run is extended. |
| Anything else | A new version, planned like the first |
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from murmura.node.commands.cli.changed_run import Stored
from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.clock import unix_s
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.signing import extend_stopped
from murmura.node.stored.catalogue import catalogue
from murmura.node.stored.moved_files import follow_moves
from murmura.node.stored.run.disk import stored_spec
from murmura.node.stored.run.last_run import last_data_of, was_generated
from murmura.node.stored.run.membership import kept_addresses
from murmura.node.stored.run.versions import (
    Version,
    job_of,
    keep_version,
    stored_versions,
)
from murmura.node.stored.run_file.reading import read_run_file
from murmura.node.stored.team.followers import followers_text
from murmura.node.stored.team.succession import inherit, permit_for, permitted_followers
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import listed

_LENGTH: Final = frozenset(("--epochs", "--tokens", "--hours"))
_RATE: Final = "--learning-rate"
_MODEL: Final = "--model"
"""Its value is no change if it only names the same files in another place."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    place: str
    options: Mapping[str, str]
    """See `Version.options`."""
    run_file: Path
    """Where the plan for this place and these options is kept."""
    start_over: bool = False
    """A change extends no run, and brings no members along."""

    def planned_run(self) -> RunSpec:
        return read_run_file(self.run_file, known=lambda _: True)


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    version: Version
    others: Sequence[Version] = ()
    extends_to: int = 0
    notice: str = ""

    def is_stored(self, paths: Paths) -> bool:
        stored = stored_versions(paths)
        return all(version in stored for version in (*self.others, self.version))

    def store(self, paths: Paths) -> None:
        """Call it with the node's lock, once the run is known to be possible. Raises NodeError."""
        if self.extends_to:
            _extend(paths, self.version, self.extends_to)
        stored = stored_versions(paths)
        if self.version.permit and not paths.kept_run(self.version.run).exists():
            inherit(paths, self.version.permit)
        for version in (*self.others, self.version):
            if version not in stored:
                keep_version(paths, version)


def decide(command: Command, paths: Paths, plan: Callable[[], object]) -> Decision:
    """Change no run. `plan` brings the command's run file up to date. Raises NodeError."""
    before = command.planned_run().run_id if command.run_file.exists() else None
    plan()
    run = command.planned_run()
    versions = [
        replace(each, options=dict(command.options))
        if each.options is None and each.run in (before, run.run_id)
        else each
        for each in _versions_of(paths, command.place, run)
    ]
    if same := next((each for each in versions if each.run == run.run_id), None):
        return _repeated(command, paths, same, versions)
    for version in () if command.start_over else reversed(versions):
        old = Stored.of(paths, version.run)
        if old and _was_amended_to(command, run, version, old):
            return _resuming(version, versions)
    return _extension(command, paths, run, versions) or _new(command, paths, run, versions)


def _versions_of(paths: Paths, place: str, run: RunSpec) -> list[Version]:
    """Runs of this job that have no record, as from an earlier release, get the next numbers."""
    job = _stored_job(paths, place, run) or job_of(place, run)
    versions = [version for version in stored_versions(paths) if version.job == job]
    places = {Path(each).expanduser().absolute() for each in (place, run.data.pattern)}
    unrecorded = {
        entry.run_id: entry.folder.stat().st_mtime
        for entry in catalogue(paths)
        if entry.spec and entry.version is None and job_of(place, entry.spec) == job
    }
    for run_id in sorted(unrecorded, key=unrecorded.__getitem__):
        is_from_here = was_generated(paths, run_id) and Path(last_data_of(paths, run_id)) in places
        if is_from_here or run_id == run.run_id:
            adopted = replace(_following(versions, place, run), run=run_id)
            versions.append(replace(adopted, created_unix_s=unrecorded[run_id]))
    return versions


def _stored_job(paths: Paths, place: str, run: RunSpec) -> str:
    """Return the job of this run, or else the one whose data is at this place, even after a move."""
    versions = stored_versions(paths)
    job = job_of(place, run)
    jobs = [version.job for version in versions if version.run == run.run_id]
    jobs += (version.job for version in versions if version.job == job)
    near = [Path(each).expanduser().absolute().parent for each in (place, run.model.folder) if each]
    for version in reversed(versions):
        old = stored_spec(paths.run_dir(version.run), version.run)
        if old and old.name == run.name:
            follow_moves(paths, version.run, near=near)
            if (data := last_data_of(paths, version.run)) and job_of(data, old) == job:
                jobs.append(version.job)
    return next(iter(jobs), "")


def _following(versions: Sequence[Version], place: str, run: RunSpec) -> Version:
    return Version(
        run=run.run_id,
        job=versions[-1].job if versions else job_of(place, run),
        number=1 + max((version.number for version in versions), default=0),
        created_unix_s=unix_s(),
        turn=versions[-1].turn + 1 if versions else 0,
        data=place.encode(errors="replace").decode(),
        options=None,
    )


def _repeated(
    command: Command, paths: Paths, version: Version, versions: Sequence[Version]
) -> Decision:
    """A plan gives one run ID, so it cannot also have another audience or another length."""
    if command.start_over and version.permit:
        raise ConfigError(
            f"version {version.number} exists, and earlier invites already lead to it",
            "`murmura train DATA --name NAME` trains a run with a separate invite",
        )
    old = Stored.of(paths, version.run)
    was_extended = old and old.run.training.steps > old.original.training.steps
    if was_extended and _changed(version.options or {}, command.options) & _LENGTH:
        raise ConfigError(
            f"the run of these options has since been extended, with {version.options_text}",
            "use those options, or train the shorter run with `murmura train DATA --name NAME`",
        )
    return _resuming(version, versions)


def _resuming(version: Version, versions: Sequence[Version]) -> Decision:
    others = [each for each in versions if each.run != version.run]
    if version.run == versions[-1].run:
        return Decision(version=version, others=others)
    newest = replace(version, turn=versions[-1].turn + 1)
    notice = f"The data and the options are those of version {version.number}."
    return Decision(version=newest, others=others, notice=notice)


def _was_amended_to(command: Command, new: RunSpec, version: Version, old: Stored) -> bool:
    """Tell whether amendments have given a run the data, or the length and rate, of this command."""
    if old.run.amendment is None or not _has_same_inputs(command, new, old.run):
        return False
    has_rate = new.optimizer.lr == old.run.optimizer.lr
    is_as_asked = has_rate and abs(_steps_in(old.run, new) - old.run.training.steps) <= 1
    if version.options is None:
        return is_as_asked
    changed = _changed(version.options, command.options) - {_MODEL}
    return not changed or (is_as_asked and changed <= {*_LENGTH, _RATE})


def _extension(
    command: Command, paths: Paths, new: RunSpec, versions: Sequence[Version]
) -> Decision | None:
    if command.start_over or not versions:
        return None
    *others, last = versions
    old = Stored.of(paths, last.run)
    if old is None or not old.run.security.owner_key or not _has_same_inputs(command, new, old.run):
        return None
    if last.options is None:
        is_only_length = _settings_of(new) == _settings_of(old.run)
    else:
        changed = _changed(last.options, command.options) - {_MODEL}
        is_only_length = bool(changed) and changed <= _LENGTH
    steps = _steps_in(old.run, new)
    if not is_only_length or steps <= old.run.training.steps:
        return None
    return Decision(
        version=replace(last, options=dict(command.options)),
        others=others,
        extends_to=steps,
        notice=f"Only the length has changed: {steps:,} steps instead of {old.run.training.steps:,}.",
    )


def _new(command: Command, paths: Paths, run: RunSpec, versions: Sequence[Version]) -> Decision:
    version = replace(_following(versions, command.place, run), options=dict(command.options))
    started = [each for each in versions if paths.kept_run(each.run).exists()]
    if not started:
        return Decision(version=version, others=versions)
    last = started[-1]
    old = stored_spec(paths.run_dir(last.run), last.run)
    changes = listed(list(_changes(command, run, last, old)) or ["other settings"])
    notice = f"Version {version.number} of {run.name} starts from the beginning, with {changes}."
    permit = None if command.start_over else permit_for(paths, run, started)
    if permit:
        notice += f" {followers_text(permitted_followers(paths, run, permit))}"
    elif kept_addresses(paths.run_dir(last.run)):
        notice += " Its members need the new invite."
    version = replace(version, permit=permit)
    return Decision(version=version, others=versions, notice=notice)


def _changes(command: Command, new: RunSpec, last: Version, old: RunSpec | None) -> Iterator[str]:
    if old and not _has_same_data(command, new, old):
        yield "changed data"
    before = last.options
    changed = set() if before is None else _changed(before, command.options)
    if old and _base_of(old) != _base_of(new) and not changed & {_MODEL, "--size"}:
        yield "a changed model"
    for flag in sorted(changed):
        if flag not in command.options:
            yield f"no {flag}"
        elif before and flag in before:
            yield f"{flag} {command.options[flag]} instead of {before[flag]}"
        else:
            yield f"{flag} {command.options[flag]}".strip()


def _changed(before: Mapping[str, str], now: Mapping[str, str]) -> set[str]:
    return {flag for flag, _ in before.items() ^ now.items()}


def _has_same_inputs(command: Command, new: RunSpec, old: RunSpec) -> bool:
    is_same_model = (new.mode, _base_of(new)) == (old.mode, _base_of(old))
    return is_same_model and _has_same_data(command, new, old)


def _has_same_data(command: Command, new: RunSpec, old: RunSpec) -> bool:
    from murmura.swarm.inputs.kinds.opening import text_mismatch  # loads numpy

    if new.data == old.data or not old.data.is_replaceable:
        return new.data == old.data
    return not text_mismatch(old.data, new.data.pattern or command.place)


def _base_of(run: RunSpec) -> object:
    return run.model.directory and (run.model.directory.sha256, run.model.adapters)


def _settings_of(run: RunSpec) -> object:
    return run.model, run.data, run.training.batch, run.optimizer.lr


def _steps_in(old: RunSpec, new: RunSpec) -> int:
    """Return the new run's length in steps of the old one."""
    return math.ceil(new.training.steps * new.training.batch / old.training.batch)


def _extend(paths: Paths, version: Version, steps: int) -> None:
    try:
        extend_stopped(paths, version.run, steps)
    except NodeError as error:
        raise ConfigError(
            f"the run cannot be extended while it is stopped: {error.reason}",
            f"start it with `murmura run {version.run.short}`, and once its members are there, use"
            f" `murmura amend --steps {steps}`. `murmura train DATA --start-over` trains it from"
            " the beginning instead",
        ) from error
