"""Who has taken part in a run, and may therefore get its owner's new data.

An invite can be forwarded, so holding one is not enough. Nor is connecting to a finished run.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, TypeAlias

from murmura.node.modes import info_of
from murmura.node.stored.history.contributions import read_ledger
from murmura.node.stored.run.siblings import read_siblings
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.member.allowlist import ALLOWED_MAX
from murmura.protocols.member.contributions.ledger import ENTRIES_MAX
from murmura.protocols.member.names import MachineName
from murmura.protocols.run import RunSpec
from murmura.protocols.schema import Size, encode
from murmura.protocols.shown import listed, shown
from murmura.swarm.runtime.state.sealed import read_record, write_sealed

_FILE: Final = "attendance.msgpack"

Named: TypeAlias = dict[PeerID, str]
"""Peers with their names, which may be empty."""


@dataclass(frozen=True, slots=True)
class _Attendance:
    names: Annotated[dict[PeerID, MachineName], Size(0, ENTRIES_MAX)]


def read_attendance(folder: Path, run: RunID) -> Named:
    """Return the members to which this node was connected before the run finished."""
    stored = read_record(_Attendance, folder / _FILE, run)
    return stored.names if stored else {}


def write_attendance(folder: Path, run: RunID, names: Named) -> None:
    """Raises OSError."""
    write_sealed(folder / _FILE, run, encode(_Attendance(names)))


def participants(folder: Path, run: RunSpec) -> Named:
    """Return those with accepted work first, then the others that were there during training."""
    mode = info_of(run.mode)
    found = {entry.peer: entry.name for entry in read_ledger(folder).entries if entry.samples}
    working = (*mode.authors(folder), *sorted(mode.last_members(folder)), *read_siblings(folder))
    for peer, name in (dict.fromkeys(working, "") | read_attendance(folder, run.run_id)).items():
        found[peer] = found.get(peer) or name
    return found


def names_text(peers: Mapping[PeerID, str]) -> str:
    """A member chooses its own name, so each comes with its ID."""
    names = [
        f"{shown(name)} ({peer.short})" if name else peer.short for peer, name in peers.items()
    ]
    return listed(names, most=ALLOWED_MAX)
