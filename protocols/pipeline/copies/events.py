"""The events and effects of the `Copies` core."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from murmura.protocols.core import Received, Send, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.copies.messages import Copy
from murmura.protocols.pipeline.copies.pacing import ASSUMED_BYTES_PER_S
from murmura.protocols.pipeline.view import Record


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditNeeds:
    """What `protocols.pipeline.audits` requires of the copies."""

    pinned: frozenset[int] = frozenset()
    """The steps whose rounds are downloaded and kept, however old they are."""
    is_ready: bool = True
    """A further audit can begin."""
    is_urgent: bool = False
    step_max: int | None = None
    """Later steps contain a faulty host's work, so the run must return to this one."""
    suspended: frozenset[PeerID] = frozenset()


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What a member's ledger, stage and link are like."""

    record: Record
    leader: PeerID
    silent: frozenset[PeerID] = frozenset()
    """The members that are known not to respond."""
    siblings: frozenset[PeerID] = frozenset()
    """The members on this machine. Their disks are lost together."""
    built: int | None = None
    """This member's stage, once its module is built."""
    synced: bool = False
    state: Record | None = None
    """The record that committed the stage's state in memory, if it is known."""
    state_bytes: int = 0
    weights: tuple[int, ...] = ()
    """See `Inventory`."""
    fetches_weights: bool = False
    """Its download of a leaving member's base weights is advancing."""
    leaving: bool = False
    departing: bool = False
    """It still takes part, but leaves for good once it is no longer the last holder of anything."""
    awaits_holder: bool = False
    """The last holders of some stage are all away, and may have it on their disks."""
    step_s: float = 0.0
    """The duration of a step; 0 if it is unknown."""
    link_bytes_per_s: float = ASSUMED_BYTES_PER_S
    audits: AuditNeeds | None = None
    """None in a run without audits."""

    @property
    def pinned(self) -> frozenset[int]:
        return self.audits.pinned if self.audits else frozenset()

    @property
    def step_max(self) -> int | None:
        return self.audits.step_max if self.audits else None


# --- events ---


@dataclass(frozen=True, slots=True)
class Observed:
    """Fed about once a second, and after each optimizer step."""

    now_s: float
    situation: Situation


@dataclass(frozen=True, slots=True)
class Captured:
    """The copies that Capture has written; none if it failed."""

    now_s: float
    copies: tuple[Copy, ...]


@dataclass(frozen=True, slots=True)
class Downloaded:
    now_s: float
    download: Download
    ok: bool


@dataclass(frozen=True, slots=True)
class Damaged:
    """A stored copy cannot be read any more."""

    now_s: float
    copy: Copy


@dataclass(frozen=True, slots=True)
class HandoverWanted:
    """This member takes no further step, and has `seconds` to pass its state on; infinite for good."""

    now_s: float
    seconds: float


@dataclass(frozen=True, slots=True)
class CopyWanted:
    """The leader has chosen the step in progress for an audit, so the present state is a round."""

    now_s: float


Event: TypeAlias = (
    CopyWanted | Tick | Observed | Received | Captured | Downloaded | Damaged | HandoverWanted
)


# --- effects ---


@dataclass(frozen=True, slots=True, kw_only=True)
class Capture:
    """Write an exact copy of the stage before its next step, and these other forms. Answer Captured."""

    record: Record
    compact: bool
    best: bool


@dataclass(frozen=True, slots=True)
class Download:
    """Fetch, verify and store a copy. Answer Downloaded."""

    peer: PeerID
    copy: Copy


@dataclass(frozen=True, slots=True)
class Delete:
    copy: Copy


Effect: TypeAlias = Send | Capture | Download | Delete
