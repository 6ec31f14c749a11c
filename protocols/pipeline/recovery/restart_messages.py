"""The one-way messages of the `restart` service, between nodes that have returned from disk.

Each may be lost, repeated or late. A node repeats its messages until it is in the run.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, Final, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.view import Ballot, Digest, Index, Record
from murmura.protocols.schema import Natural, Range, Size
from murmura.protocols.wire.untrusted import Tagged

OFFERS_MAX: Final = 64
"""The limit on one node's offers. It far exceeds the checkpoints kept per part."""
INTRODUCED_MAX: Final = 256
INITIAL: Final = bytes(32)
"""The lineage and the root of a stage's initial state, which has no record and no file."""


@dataclass(frozen=True, slots=True)
class Offer:
    """A checkpoint on a node's disk."""

    stage: Annotated[int, Range(0, 1023)]
    step: Index
    epoch: Natural
    """The term of the record that committed the step."""
    lineage: Digest
    """The digest of that record. Equal digests imply equal histories."""
    root: Digest
    """The hash of the file, which is the same for all replicas."""


@dataclass(frozen=True, slots=True)
class Back:
    """I have restarted, I am in no run yet, and these are my checkpoints."""

    incarnation: Natural
    newest: Record
    """The sender's newest record, whose members decide how the run resumes."""
    claims: Annotated[tuple[Offer, ...], Size(0, OFFERS_MAX)]
    may_vote: bool = True
    """False if the sender cannot read its vote file, and so does not count toward a quorum."""

    def is_alive(self, sender: PeerID) -> bool:
        """Return whether the sender is still a member, and only asks about the state of the run (`merge`)."""
        member = self.newest.view.find(sender)
        is_named = member is not None and member.incarnation == self.incarnation
        return is_named and not (self.claims or self.may_vote)


@dataclass(frozen=True, slots=True)
class Introduce:
    """I have waited long, and these former members may have the missing checkpoints or votes."""

    peers: Annotated[tuple[PeerID, ...], Size(0, INTRODUCED_MAX)]


@dataclass(frozen=True, slots=True)
class RestartPrepare:
    """Promise to refuse lower ballots for this term."""

    epoch: Natural
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class RestartPromise:
    epoch: Natural
    ballot: Ballot
    accepted_at: Ballot | None
    accepted: Record | None
    """The record accepted under the highest ballot so far. It may have been decided, so it must be proposed again."""


@dataclass(frozen=True, slots=True)
class RestartAccept:
    """Accept this record as the first of its term."""

    epoch: Natural
    ballot: Ballot
    record: Record


@dataclass(frozen=True, slots=True)
class RestartAccepted:
    epoch: Natural
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class RestartRefused:
    epoch: Natural
    promised: Ballot


@dataclass(frozen=True, slots=True)
class Decided:
    """A term starts with this record. The incarnations that it names resume from their checkpoints."""

    record: Record


@dataclass(frozen=True, slots=True)
class Running:
    """Reply to Back: the run is in progress, and this is its newest record. Start with it if it names you, or else join."""

    record: Record


RestartMessage: TypeAlias = (
    Back
    | Introduce
    | RestartPrepare
    | RestartPromise
    | RestartAccept
    | RestartAccepted
    | RestartRefused
    | Decided
    | Running
)


@dataclass(frozen=True, slots=True)
class GoBack:
    """End your membership and roll back, as I do. Members obey their leader or, without a majority, any member."""

    index: Index
    """The index of the leader's newest record. Members that know a newer one ignore the message."""


RestartCast: TypeAlias = RestartMessage | GoBack
"""Any message of the service. `GoBack` is for members, and the others are exchanged among returning nodes."""

_TAGS: Final[dict[str, type[Any]]] = {
    "back": Back,
    "introduce": Introduce,
    "prepare": RestartPrepare,
    "promise": RestartPromise,
    "accept": RestartAccept,
    "back to disk": GoBack,
    "accepted": RestartAccepted,
    "refused": RestartRefused,
    "decided": Decided,
    "running": Running,
}
_CODEC: Final = Tagged[RestartCast]("restart message", _TAGS)
encode_restart = _CODEC.encode
decode_restart_untrusted = _CODEC.decode_untrusted
