"""The events and effects of the `restart` core, and the state that it reads from disk."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TypeAlias

from murmura.protocols.core import Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.recovery.restart_messages import (
    INITIAL,
    OFFERS_MAX,
    Offer,
    RestartMessage,
)
from murmura.protocols.pipeline.view import Ballot, Record
from murmura.protocols.schema import Natural


@dataclass(frozen=True, slots=True, kw_only=True)
class Vote:
    """An acceptor's durable state."""

    epoch: Natural
    promised: Ballot
    accepted_at: Ballot | None = None
    accepted: Record | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Disk:
    """What a returning node finds on its disk."""

    newest: Record
    """The newest record by term and index, from the journal, the checkpoints and the vote."""
    before: tuple[PeerID, ...] = ()
    """The members before the term of `newest` started."""
    others: tuple[PeerID, ...] = ()
    """The peers that may have usable checkpoints: all members since this node's oldest one."""
    claims: tuple[Offer, ...] = ()
    """This node's checkpoints, newest first."""
    vote: Vote | None = None
    may_vote: bool = True
    """False if the vote file is unreadable, so that this node's promises are unknown."""
    incarnation: int | None = None
    """The incarnation to reuse, if the previous process ended before it resumed or joined the run."""
    copied_step: int | None = None
    """In a run with copies, the newest step for which this node can supply every stage."""
    has_finished: bool = False
    """This node has recorded the end of the run, so only an operator may take it back."""

    def until(self, step: int) -> Disk:
        """Withdraw the later checkpoints, which contain a faulty host's work."""
        claims = tuple(offer for offer in self.claims if offer.step <= step)
        return replace(self, claims=claims, has_finished=False)

    def with_copies(
        self, step: int | None, stage: int, first_step: int, *, goes_back: bool
    ) -> Disk:
        """Add this node's newest complete round of copies. The initial state stands in for the first.

        Args:
          stage: The stage that this node hosted last.
          goes_back: The members have given up the run's state. Only then is the initial one offered.
        """
        if step is not None:
            return replace(self, copied_step=step)
        disk = self.with_initial(stage, first_step) if goes_back else self
        return replace(disk, copied_step=first_step)

    def with_initial(self, stage: int, first_step: int) -> Disk:
        """Also offer a stage's initial state, which any node can build."""
        initial = Offer(stage, first_step, 0, INITIAL, INITIAL)
        return replace(self, claims=(*self.claims[: OFFERS_MAX - 1], initial))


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
    """The ledger has admitted this node."""

    now_s: float


Event: TypeAlias = Tick | Heard | VoteWritten | InRun


# --- effects ---


@dataclass(frozen=True, slots=True)
class Tell:
    """Send a message to another peer."""

    peer: PeerID
    message: RestartMessage


@dataclass(frozen=True, slots=True)
class WriteVote:
    """Persist this vote, then answer VoteWritten. Writes happen in order."""

    vote: Vote


@dataclass(frozen=True, slots=True)
class NoteTerm:
    """A term started with this record, without this node. Store the record for the next restart."""

    record: Record


@dataclass(frozen=True, slots=True)
class Begin:
    """This record makes the node a member: load this checkpoint and resume."""

    record: Record
    offer: Offer


@dataclass(frozen=True, slots=True)
class Join:
    """The run is in progress without this node: join it as a new peer. Repeated with False if that fails."""

    wanted: bool


Effect: TypeAlias = Tell | WriteVote | NoteTerm | Begin | Join
