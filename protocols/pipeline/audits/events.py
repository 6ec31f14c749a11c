"""The events and effects of the `Audits` core."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import TypeAlias

from murmura.protocols.core import Received, Send
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.audits.messages import Outcome, Subject
from murmura.protocols.pipeline.view import Record, View


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """What a node's ledger and copies are like."""

    record: Record
    """The newest one that it knows, which may be from its disk."""
    leader: PeerID
    unix_s: float
    takes_part: bool = True
    """It is a member, and keeps copies. Otherwise it only follows the reports."""
    weights: Mapping[PeerID, Collection[int]] = field(default_factory=dict)
    """See `Auditors`."""
    copied_steps: Collection[int] = ()
    """Those of which it has all stages."""
    is_copying: bool = False
    resumable_steps: Collection[int] = ()
    """See `Holdings`."""


@dataclass(frozen=True, slots=True)
class Observed:
    """Fed about once a second, and after each record."""

    now_s: float
    situation: Situation


@dataclass(frozen=True, slots=True)
class StepChosen:
    """A record has committed the step that the leader has chosen for an audit."""

    now_s: float
    record: Record
    before: View


@dataclass(frozen=True, slots=True)
class Examined:
    now_s: float
    subject: Subject
    outcome: Outcome


@dataclass(frozen=True, slots=True)
class Dismissed:
    """This node's operator has dismissed the open accusations."""

    now_s: float


Event: TypeAlias = Observed | Received | StepChosen | Examined | Dismissed


@dataclass(frozen=True, slots=True)
class Examine:
    """Recompute a host's work. Answer Examined."""

    subject: Subject
    accuser: PeerID | None = None
    """The member whose evidence is to be confirmed."""


Effect: TypeAlias = Send | Examine
