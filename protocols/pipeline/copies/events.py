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
class Situation:
    """What a member's ledger, stage and link are like."""

    record: Record
    leader: PeerID
    silent: frozenset[PeerID] = frozenset()
    """The members that are known not to respond."""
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


Event: TypeAlias = Tick | Observed | Received | Captured | Downloaded | Damaged | HandoverWanted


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
