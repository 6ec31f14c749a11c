"""What the core that brings a run back hears and does, and what it finds on the disk."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TypeAlias

from murmura.protocols.core import Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.restart_messages import Offer, RestartMessage
from murmura.protocols.pipeline.view import Ballot, Record
from murmura.protocols.schema import Natural


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote:
    """What an acceptor must not forget."""

    epoch: Natural
    promised: Ballot
    accepted_at: Ballot | None = None
    accepted: Record | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """What a node finds on its disk when it comes back."""

    newest: Record
    """By term and index, of its journal, its checkpoints and its vote."""
    before: tuple[PeerID, ...] = ()
    """Who was a member when it began."""
    others: tuple[PeerID, ...] = ()
    """Who else may have something to go on from: all that were members since the oldest claim."""
    claims: tuple[Offer, ...] = ()
    """Newest first."""
    vote: Vote | None = None
    may_vote: bool = True
    """False when there is a vote that cannot be read: nobody knows what this node has promised."""
    incarnation: int | None = None
    """As whom it took part in a life that ended before it had begun or joined: still the same one."""


# --- events ---


@dataclass(frozen=True, slots=True)
class Heard:
    now_s: float
    peer: PeerID
    message: RestartMessage


@dataclass(frozen=True, slots=True)
class VoteWritten:
    """The oldest WriteVote is on disk, or could not be written."""

    now_s: float
    ok: bool


@dataclass(frozen=True, slots=True)
class InRun:
    """The ledger says that we are a member."""

    now_s: float


Event: TypeAlias = Tick | Heard | VoteWritten | InRun


# --- effects ---


@dataclass(frozen=True, slots=True)
class Tell:
    """Cast a message; never to ourselves."""

    peer: PeerID
    message: RestartMessage


@dataclass(frozen=True, slots=True)
class WriteVote:
    """Have this on disk, then say VoteWritten. One after the other."""

    vote: Vote


@dataclass(frozen=True, slots=True)
class NoteTerm:
    """A term began with this record, without us: keep that for the next time."""

    record: Record


@dataclass(frozen=True, slots=True)
class Begin:
    """We are a member by this record: load this checkpoint and go on."""

    record: Record
    offer: Offer


@dataclass(frozen=True, slots=True)
class Join:
    """The run goes on without us: join it as a newcomer. Comes again with False when that leads to nothing."""

    wanted: bool


Effect: TypeAlias = Tell | WriteVote | NoteTerm | Begin | Join
