"""The node's last run, stored so that a bare `murmura run` resumes it.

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

from murmura.node.errors import NodeError
from murmura.node.host.config import Effective, Multiaddr, NodeConfig
from murmura.node.host.files import write_atomically
from murmura.node.host.paths import Paths
from murmura.node.run.file import data_place, written_pattern
from murmura.node.run.last_flags import with_last_flags
from murmura.node.run.membership import kept_addresses, read_invite
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import RunID
from murmura.protocols.invite import ADDRESSES_MAX, Invite, InviteError
from murmura.protocols.schema import SchemaError, Size, decode, encode

log = logging.getLogger(__name__)

RESTARTED: Final = "_MURMURA_RESTARTED"
"""In the environment of a daemon that has restarted itself: the id of the run to resume."""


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
    last = _read(paths.last_run) if resumed else None
    if last is None or last.run != bytes(run):
        last = LastRun(
            run=bytes(run), file=_absolute(config.run), join=config.join, bootstrap=config.bootstrap
        )
    last = dataclasses.replace(
        last, data=_data(config), data_folders=tuple(map(_absolute, config.data_folders))
    )
    try:
        write_atomically(paths.last_run, bytes(msgpack.packb(encode(last))))
    except NodeError as error:
        log.warning("not saved for the next start: %s", error)


def with_last_run(effective: Effective) -> Effective:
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
    kept = paths.kept_run(RunID(last.run))
    keys = ("join", "bootstrap", "data", "data_folders")
    stored = {key: getattr(last, key) for key in keys}
    unset = {key: value for key, value in stored.items() if value and not getattr(config, key)}
    file = str(kept) if last.file and kept.exists() else ""
    effective = effective.with_values("last run", run=file, **unset)
    return effective if gone else with_last_flags(effective, RunID(last.run))


def last_run_of(paths: Paths) -> RunID | None:
    """Return the last run of this state directory's node, or None."""
    last = _read(paths.last_run) or _newest(paths)
    return RunID(last.run) if last is not None else None


def last_data_of(paths: Paths, run: RunID) -> str:
    """Return where the node last read this run's data, or "" if it has been in another run since."""
    last = _read(paths.last_run)
    return last.data if last is not None and last.run == bytes(run) else ""


def was_started_from(paths: Paths, file: Path) -> bool:
    """Tell whether the last run was given by a run file at this path."""
    last = _read(paths.last_run)
    return last is not None and last.file == _absolute(str(file))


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
        known = tuple(kept_addresses(folder))[:ADDRESSES_MAX]
        if not known:  # no peer can have sent it
            return LastRun(run=bytes(run), file=str(paths.kept_run(run)))
        # A private run's key is also in its directory, but a joining node takes it from the invite.
        key = folder / "key"
        run_key = key.read_bytes() if key.exists() else b""
        with suppress(InviteError):
            return LastRun(
                run=bytes(run), join=Invite(run=run, addresses=known, run_key=run_key).to_text()
            )
    return None
