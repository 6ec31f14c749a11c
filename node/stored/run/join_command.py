"""The command with which others join this node's run, and what they need besides the invite."""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from murmura.node.machine.host.config import NodeConfig
from murmura.node.stored.run.membership import Membership
from murmura.node.stored.run_file.file_places import TEXT, who_gets
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import shown
from murmura.swarm.inputs.data.examples.hub import SNAPSHOT
from murmura.swarm.inputs.data.places import is_within
from murmura.swarm.inputs.data.shards.directory import root_of

_OWN_DATA: Final = "YOUR_DATA"


@dataclass(frozen=True, slots=True)
class JoinCommand:
    data: str = ""
    """The shell word for the data that a joining peer must have; empty if it needs none."""
    note: str = ""
    """Where that peer's data comes from."""

    def text(self, invite: str = "INVITE") -> str:
        """Scripts take the invite from the last word."""
        return " ".join(filter(None, ("murmura run", self.data, "--join", invite)))

    def short_text(self, invite: str) -> str:
        return " ".join(filter(None, ("murmura join", self.data, invite)))


def join_command(membership: Membership, config: NodeConfig, place: str) -> JoinCommand:
    """Return the command for this node's run and settings.

    Args:
      place: where this node's operator keeps the run's data.
    """
    run = membership.spec
    private = membership.run_key is not None
    if run is None or not _names_data(run):
        return JoinCommand()
    if run.has_own_data:
        return JoinCommand(
            _OWN_DATA,
            f"your data stays on this machine: each member replaces {_OWN_DATA} with the path of its own",
        )
    can_share = run.data.is_shareable
    if can_share and _is_served(membership, config, place):
        return JoinCommand(note=who_gets(private=private))
    is_part = bool(run.data.subset or run.data.train_split)
    word = _shell_word(place, is_part=is_part) or "PATH"
    note = f"this node does not share the run's data: each member needs a copy, and replaces {word} with its path"
    if can_share and _has_data(config, place):
        note += (
            "; to let anyone who joins download it instead, restart with `murmura run --share-text`"
        )
    return JoinCommand(word, note)


def _names_data(run: RunSpec) -> bool:
    """Every node has the standard library, but a local pattern is never sent."""
    data = run.data
    return data.needs_copy and ("pattern" in data.LOCAL or not is_within(data.pattern, ()))


def _is_served(membership: Membership, config: NodeConfig, place: str) -> bool:
    """Tell whether members can download the text; see `node.daemon.files.sharing`."""
    if membership.run_key is not None:
        return _has_data(config, place) or not config.run
    was_downloaded = not config.data and (membership.folder / TEXT).exists()
    return was_downloaded or (config.share_text and _has_data(config, place))


def _has_data(config: NodeConfig, place: str) -> bool:
    """A node that does not train may have a run file that names another machine's path."""
    return config.train or (bool(place) and os.path.exists(root_of(place)))


def _shell_word(place: str, *, is_part: bool) -> str:
    """Return a form that works here, and on machines with a copy under the same name."""
    if not place:
        return ""
    if not is_part and (hub := SNAPSHOT.fullmatch(place)):
        return "{}/{}@{}".format(*hub.groups())
    path = Path(shown(place)).expanduser()
    with suppress(OSError, ValueError):
        path = path.relative_to(Path.cwd()) if path != Path.cwd() else path
    with suppress(RuntimeError, ValueError):
        return f"~/{shlex.quote(str(path.relative_to(Path.home())))}"
    # Without `./`, a missing `owner/name` would be looked up on the Hub.
    is_ambiguous = len(path.parts) == 2 or str(path).startswith("-")
    is_relative = not (path.is_absolute() or place.startswith("{stdlib}"))
    return shlex.quote(f"./{path}" if is_ambiguous and is_relative else str(path))
