"""A machine's work in all its runs. Stored runs have ledgers, and one file has the removed runs."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Final

from murmura.node.errors import NodeError
from murmura.node.machine.host.files import write_atomically
from murmura.node.machine.host.paths import Paths
from murmura.node.stored import catalogue
from murmura.node.stored.history.contributions import read_ledger, unit_of
from murmura.node.stored.run.siblings import read_siblings
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.member.contributions.report import Entry, Unit
from murmura.protocols.schema import SchemaError, Size, decode, encode
from murmura.protocols.status.services import LifetimeWork

_FILE: Final = "earlier-work.json"


@dataclass(frozen=True, slots=True)
class Work:
    """Both accepted and unconfirmed work in one run."""

    unit: str
    amount: float


@dataclass(frozen=True, slots=True)
class _Removed:
    runs: Annotated[dict[str, Work], Size(0, 1 << 20)] = field(default_factory=dict)


def work_of(entries: Iterable[Entry], unit: Unit, own: Collection[PeerID]) -> Work:
    samples = sum(entry.samples + entry.unconfirmed for entry in entries if entry.peer in own)
    return Work(unit.name, samples * unit.per_sample)


def work_elsewhere(paths: Paths, me: PeerID, present: RunID) -> list[Work]:
    """Return the work in each run but the present one."""
    runs = _removed(paths.state_dir)
    for run in catalogue.catalogue(paths):
        runs |= _stored(run, me)
    return [work for name, work in runs.items() if name != str(present)]


def remember_work(paths: Paths, run: catalogue.Entry) -> None:
    """Call this before a run is removed. A full disk must not prevent the removal."""
    from murmura.node.machine.host.identity import Identity  # too slow to load for `murmura runs`

    with suppress(NodeError, OSError):
        if work := _stored(run, Identity.load(paths.identity).peer_id):
            plain = encode(_Removed(_removed(paths.state_dir) | work))
            write_atomically(paths.state_dir / _FILE, json.dumps(plain).encode())


def totals(works: Iterable[Work]) -> LifetimeWork:
    """Return the number of runs and the sum in each unit, for the status."""
    done = [work for work in works if work.amount]
    amounts: Counter[str] = Counter()
    for work in done:
        amounts[work.unit] += round(work.amount)
    return {"runs": len(done), "work": dict(amounts)}


def _stored(run: catalogue.Entry, me: PeerID) -> dict[str, Work]:
    if run.spec is None:
        return {}
    own = {me, *read_siblings(run.folder)}
    work = work_of(read_ledger(run.folder).entries, unit_of(run.spec), own)
    return {str(run.run_id): work} if work.amount else {}


def _removed(state_dir: Path) -> dict[str, Work]:
    try:
        return dict(decode(_Removed, json.loads((state_dir / _FILE).read_bytes())).runs)
    except (OSError, SchemaError, ValueError):
        return {}
