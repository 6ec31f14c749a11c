"""How each run was selected, and which was the last, so that `murmura run [NAME]` resumes it.

This stores the settings that identified the run: a run file (whose content is in the run's
directory), an invite, extra addresses and the data path. `last_flags` has the other flags. Current
settings take precedence.
"""

from __future__ import annotations

import dataclasses
import logging
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final

import msgpack

from murmura.node.errors import ConfigError, NodeError
from murmura.node.machine.host.config import EffectiveSettings, Multiaddr, NodeConfig
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.run.last_flags import with_last_flags
from murmura.node.stored.run.membership import kept_addresses, read_invite
from murmura.node.stored.run_file.reading import data_place, written_pattern
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import RunID
from murmura.protocols.network.invite import ADDRESSES_MAX, Invite, InviteError
from murmura.protocols.schema import SchemaError, Size, decode, encode

log = logging.getLogger(__name__)

RESTARTED: Final = "_MURMURA_RESTARTED"
"""In the environment of a daemon that has restarted itself: the id of the run to resume."""
NAMED: Final = "named run"
"""The origin of the settings that resume a run by its name."""
UNCONFIRMED: Final = "unconfirmed"
"""In the directory of a run that `murmura join` has looked at, until its user agrees to take part."""
_SELECTION: Final = "selection-1.msgpack"
"""In a run's directory: its `LastRun`, once another run has followed. The number is a version."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LastRun:
    """The settings that selected a node's run."""

    run: Annotated[bytes, Size(32, 32)]
    file: Annotated[str, Size(0, 4096)] = ""
    """The run file's absolute path; empty if the run was fetched from peers."""
    join: Annotated[str, Size(0, 4096)] = ""
    bootstrap: Annotated[tuple[Multiaddr, ...], Size(0, 32)] = ()
    data: Annotated[str, Size(0, 4096)] = ""
    """The absolute location of the run's data."""
    data_folders: tuple[str, ...] = ()


def keep_last_run(config: NodeConfig, paths: Paths, run: RunID) -> None:
    """Store this start's run settings. A full disk must not keep the node from starting."""
    resumed = bool(config.run) and Path(config.run) == paths.kept_run(run)
    last = _selection(paths, run) if resumed else None
    if last is None or last.run != bytes(run):
        last = LastRun(
            run=bytes(run), file=_absolute(config.run), join=config.join, bootstrap=config.bootstrap
        )
    last = dataclasses.replace(
        last, data=_data(config), data_folders=tuple(map(_absolute, config.data_folders))
    )
    with suppress(OSError):
        (paths.run_dir(run) / UNCONFIRMED).unlink()
    try:
        before = _read(paths.last_run)
        if before and before.run != last.run and paths.run_dir(RunID(before.run)).is_dir():
            _write(paths.run_dir(RunID(before.run)) / _SELECTION, before)
        _write(paths.last_run, last)
    except NodeError as error:
        log.warning("not saved for the next start: %s", error)


def with_last_run(effective: EffectiveSettings) -> EffectiveSettings:
    """Return the settings, with the last run if they name none or a run file that is now gone."""
    config = effective.config
    paths = effective.paths
    gone = bool(config.run) and not Path(config.run).expanduser().exists()
    if not gone and (config.run or config.join):
        return effective
    last = _read(paths.last_run) or _newest(paths)
    if last is None or (gone and not _is_same_file(last.file, config.run)):
        return effective
    if (invite := read_invite(config)) and bytes(invite.run) != last.run:
        return effective  # the last run's data is not meant for this one
    if gone:
        log.warning("%s is gone: resuming the run that was created from it", config.run)
    effective = _with_selection(effective, last, "last run")
    return effective if gone else with_last_flags(effective, RunID(last.run))


def with_stored_run(effective: EffectiveSettings, run: RunID) -> EffectiveSettings:
    """Return the settings that resume any stored run. Raises ConfigError."""
    last = _selection(effective.paths, run) or _inferred(effective.paths, run)
    if last is None:
        raise ConfigError(f"the run {run.short} is incomplete", "join it again with an invite")
    # A stored invite or data path may be meant for another run.
    ignored = {key: "" for key in ("join", "data") if not effective.setting(key).is_typed}
    effective = effective.with_values(NAMED, **ignored)
    if (invite := read_invite(effective.config)) and invite.run != run:
        raise ConfigError(f"the invite is for the run {invite.run.short}, not for {run.short}")
    return with_last_flags(_with_selection(effective, last, NAMED), run)


def with_last_start(effective: EffectiveSettings, run: RunID) -> EffectiveSettings:
    """Add the data and the flags with which this node last took part in a run."""
    if not effective.config.data and (data := last_data_of(effective.paths, run)):
        effective = effective.with_values("last run", data=data)
    return with_last_flags(effective, run)


def forget_run(paths: Paths, run: RunID) -> None:
    """If this is the last run, the most recently used other one takes its place. Raises OSError."""
    if (last := _read(paths.last_run)) and last.run == bytes(run):
        paths.last_run.unlink()


def addressed_run(paths: Paths) -> RunID | None:
    """Return the run that a command has named, or else the last one."""
    return paths.named_run or last_run_of(paths)


def last_run_of(paths: Paths) -> RunID | None:
    """Return the last run of this state directory's node, or None."""
    last = _read(paths.last_run) or _newest(paths)
    return RunID(last.run) if last is not None else None


def last_data_of(paths: Paths, run: RunID) -> str:
    """Return where the node last read this run's data, or "" if that is unknown."""
    last = _selection(paths, run)
    return last.data if last is not None else ""


def keep_data_place(paths: Paths, run: RunID, place: Path) -> None:
    """Record that a run's data has moved. If that fails, the next command finds it again."""
    for file in (paths.last_run, paths.run_dir(run) / _SELECTION):
        if (last := _read(file)) and last.run == bytes(run):
            with suppress(NodeError):
                _write(file, dataclasses.replace(last, data=str(place)))


def was_started_from(paths: Paths, file: Path) -> bool:
    """Tell whether the last run was given by a run file at this path."""
    last = _read(paths.last_run)
    return last is not None and last.file == _absolute(str(file))


def was_generated(paths: Paths, run: RunID) -> bool:
    """Tell whether `murmura train` or `murmura run TEXT` has written a run's file."""
    last = _selection(paths, run)
    return last is not None and Path(last.file).parent.name == paths.generated_runs.name


def _with_selection(effective: EffectiveSettings, last: LastRun, origin: str) -> EffectiveSettings:
    config = effective.config
    kept = effective.paths.kept_run(RunID(last.run))
    stored = {key: getattr(last, key) for key in ("join", "bootstrap", "data", "data_folders")}
    unset = {key: value for key, value in stored.items() if value and not getattr(config, key)}
    file = str(kept) if last.file and kept.exists() else ""
    return effective.with_values(origin, run=file, **unset)


def _selection(paths: Paths, run: RunID) -> LastRun | None:
    records = map(_read, (paths.last_run, paths.run_dir(run) / _SELECTION))
    return next((last for last in records if last and last.run == bytes(run)), None)


def _data(config: NodeConfig) -> str:
    """Return where the data is, in a form that holds in any working directory."""
    return _absolute(data_place(config) or written_pattern(config))


def _absolute(file: str) -> str:
    if not file or file.startswith("{stdlib}"):
        return file
    return str(Path(file).expanduser().absolute())


def _is_same_file(before: str, now: str) -> bool:
    """Compare a relative path by suffix, as the working directory may be gone or different."""
    path = Path(now).expanduser()
    return before == str(path) if path.is_absolute() else before.endswith(f"/{path}")


def _read(path: Path) -> LastRun | None:
    try:
        return decode(LastRun, unpack_untrusted(path.read_bytes()))
    except (OSError, RemoteProtocolError, SchemaError):
        return None


def _newest(paths: Paths) -> LastRun | None:
    """Return the most recently written run, for state directories without a last-run record."""
    folders = [path.parent for path in paths.state_dir.glob("runs/*/run.msgpack")]
    for folder in sorted(folders, key=lambda folder: folder.stat().st_mtime, reverse=True):
        try:
            run = RunID.from_text(folder.name)
        except ValueError:
            continue
        if last := _selection(paths, run) or _inferred(paths, run):
            return last
    return None


def _inferred(paths: Paths, run: RunID) -> LastRun | None:
    """Rebuild the record of a run that an earlier release has stored."""
    folder = paths.run_dir(run)
    if not paths.kept_run(run).exists() or (folder / UNCONFIRMED).exists():
        return None
    known = tuple(kept_addresses(folder))[:ADDRESSES_MAX]
    if not known:  # no peer can have sent it
        return LastRun(run=bytes(run), file=str(paths.kept_run(run)))
    # A private run's key is also in its directory, but a joining node takes it from the invite.
    key = folder / "key"
    run_key = key.read_bytes() if key.exists() else b""
    with suppress(InviteError):
        invite = Invite(run=run, addresses=known, run_key=run_key)
        return LastRun(run=bytes(run), join=invite.to_text())
    return None


def _write(path: Path, last: LastRun) -> None:
    write_atomically(path, bytes(msgpack.packb(encode(last))))
