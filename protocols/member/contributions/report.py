"""One node's table of contributions, as it is sent. It holds counts of work, and nothing about data."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Final, Literal, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.member.names import MachineName
from murmura.protocols.schema import Natural, Range, Size
from murmura.protocols.status.services import ContributionsTable

REPORTED_MAX: Final = 200
REPORT_BYTES_MAX: Final = 64 * 1024
Samples: TypeAlias = Annotated[float, Range(0.0, 1e30)]


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One member's work up to a position in the run."""

    peer: PeerID
    name: MachineName = ""
    samples: Samples = 0.0
    """Recorded by at least one other member."""
    unconfirmed: Samples = 0.0
    """Further work that only the member itself reports, such as training alone."""
    joined: Natural = 0
    """The step of its first contribution."""
    phase: Natural = 0
    step: Natural = 0
    """`samples` covers everything up to this step, under the amendment with the number `phase`."""

    @property
    def position(self) -> tuple[int, int]:
        return self.phase, self.step


@dataclass(frozen=True, slots=True)
class Unit:
    """How work is shown. It follows from the run file alone."""

    name: Literal["tokens", "samples", "steps"] = "samples"
    per_sample: Annotated[float, Range(0.0, 1e19)] = 1.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ContributionsReport:
    name: MachineName = ""
    """The sender's."""
    unit: Unit = field(default_factory=Unit)
    entries: Annotated[tuple[Entry, ...], Size(0, REPORTED_MAX)] = ()


def summarize(entries: tuple[Entry, ...], unit: Unit) -> ContributionsTable:
    """Return the table as plain data, for status output and exports."""
    return {
        "unit": unit.name,
        "contributors": [
            {
                "peer_id": str(entry.peer),
                "name": entry.name or None,
                "accepted": round(entry.samples * unit.per_sample),
                "unconfirmed": round(entry.unconfirmed * unit.per_sample),
                "joined_step": entry.joined,
            }
            for entry in entries
        ],
    }
