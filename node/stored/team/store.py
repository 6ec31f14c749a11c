"""A node's teams. They are stored outside the runs' directories, which may be deleted.

teams/FIRST_RUN.team    the announcements; only the daemon writes it
teams/FIRST_RUN.queue   the runs that this node is to start; only commands write it
teams/RUN.toml          the run file of each of those
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, TypeVar

import msgpack

from murmura.node.errors import ConfigError
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import Paths, make_private_dir
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import RunID
from murmura.protocols.owner.amendments.chain import Signed
from murmura.protocols.owner.team.announcement import QUEUED_MAX, Permit, content_of
from murmura.protocols.schema import Range, Size, encode
from murmura.protocols.wire.untrusted import decode_untrusted

ADDRESSES_MAX: Final = 64
_Version = Annotated[int, Range(1, 1)]
_Text = Annotated[str, Size(0, 4096)]
_Texts = Annotated[tuple[_Text, ...], Size(0, ADDRESSES_MAX)]
T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class RunSettings:
    """The settings of `NodeConfig` that hold for one run, and never pass to the next."""

    data: _Text = ""
    data_folders: _Texts = ()
    model: _Text = ""
    share_text: bool = False
    use_hub_token: bool = False
    stage: Annotated[int, Range(0, 1023)] | None = None
    encoding: _Text = ""
    subset: _Text = ""
    split: _Text = ""
    column: _Text = ""
    prompt_column: _Texts = ()
    answer_column: _Text = ""
    system_column: _Text = ""
    messages_column: _Text = ""


@dataclass(frozen=True, slots=True)
class Entered:
    """The run to which this node has last moved with its team."""

    announcement: Signed
    settings: RunSettings
    is_founder: bool

    def __post_init__(self) -> None:
        content_of(self.announcement)


@dataclass(frozen=True, slots=True, kw_only=True)
class Team:
    version: _Version = 1
    newest: Signed
    entered: Entered | None = None
    addresses: _Texts = ()
    """Those of the members of earlier runs, the newest first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Queued:
    permit: Permit
    name: _Text
    settings: RunSettings
    interrupts: RunID | None = None
    """A run that need not finish first."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Queue:
    version: _Version = 1
    runs: Annotated[tuple[Queued, ...], Size(0, QUEUED_MAX)]


class Teams:
    """All methods block, and raise NodeError."""

    def __init__(self, paths: Paths) -> None:
        self.folder = paths.state_dir / "teams"
        self._paths = paths

    def of_run(self, run: RunID) -> Team | None:
        """Return the team of a run, once that team has had a second one."""
        for path in sorted(self.folder.glob("*.team")):
            try:
                team = _read(Team, path)
                if run in content_of(team.newest).runs:
                    return team
            except (OSError, RemoteProtocolError) as error:
                # Without it, the data of an earlier run could enter a later one.
                raise ConfigError(
                    f"the team in {path} cannot be read: {error}",
                    "delete this file, and join again with your invite",
                ) from error
        return None

    def keep(self, team: Team) -> None:
        self._write(f"{content_of(team.newest).runs[0]}.team", team)

    def queued(self, runs: tuple[RunID, ...]) -> tuple[Queued, ...]:
        """Return what is still to follow a team's runs."""
        path = self.folder / f"{runs[0]}.queue"
        try:
            queue = _read(_Queue, path)
        except FileNotFoundError:
            return ()
        except (OSError, RemoteProtocolError) as error:
            raise ConfigError(
                f"the queue in {path} cannot be read: {error}",
                "delete this file, and add the runs again",
            ) from error
        return tuple(each for each in queue.runs if each.permit.run not in runs)

    def keep_queue(self, runs: tuple[RunID, ...], queued: tuple[Queued, ...]) -> None:
        self._write(f"{runs[0]}.queue", _Queue(runs=queued))

    def depends_on(self, run: RunID) -> bool:
        """Tell whether removing a run also removes a team or a queue."""
        team = self.of_run(run)
        if team is None:
            return bool(self.queued((run,)))
        if team.entered is not None:
            return content_of(team.entered.announcement).run == run
        newest = content_of(team.newest).run
        return run == newest or not self._paths.kept_run(newest).exists()

    def forget(self, run: RunID) -> None:
        """Delete what concerns a removed run. With the last one that it entered, a node leaves the team."""
        team = self.of_run(run)
        runs = content_of(team.newest).runs if team else (run,)
        files = [self.run_file(run)]
        if team is None or self.depends_on(run):
            files += [self.run_file(each.permit.run) for each in self.queued(runs)]
            files += self.folder.glob(f"{runs[0]}.*")
        for file in files:
            file.unlink(missing_ok=True)

    def run_file(self, run: RunID) -> Path:
        return self.folder / f"{run}.toml"

    def _write(self, name: str, value: object) -> None:
        make_private_dir(self.folder)
        write_atomically(self.folder / name, bytes(msgpack.packb(encode(value))))


def _read(shape: type[T], path: Path) -> T:
    return decode_untrusted(shape, unpack_untrusted(path.read_bytes()))
