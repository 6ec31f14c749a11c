"""The one-way messages (casts) between members and trainers. Each may safely be lost, repeated or late.

Tags are part of the wire format: a new message gets a new tag, and an old tag never changes its meaning.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, ClassVar, Final, TypeAlias

import msgpack

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.grants import Grant, Signature
from murmura.protocols.pipeline.view import (
    MEMBERS_MAX,
    Ballot,
    Digest,
    IdSet,
    Index,
    Loss,
    MemberTally,
    Record,
    unpack_ids,
)
from murmura.protocols.schema import Natural, Range, Size, encode, encode_for_peers
from murmura.protocols.wire.untrusted import Tagged, decode_untrusted

LEDGER_SERVICE: Final = "ledger"
SPEED_MIN: Final = 1e-6
SPEED_MAX: Final = 1e6
"""In microbatches per second. The bounds cover any machine, and keep floating-point sums precise."""

ReasonText = Annotated[str, Size(0, 200)]
Stages = Annotated[tuple[Annotated[int, Range(0, 1023)], ...], Size(0, 1024)]
"""The stages that fit a node's memory, the preferred one first; empty for any. Only in runs with `pipeline.layers` or spares."""
Flops = Annotated[float, Range(0.0, 1e21)]
"""A node's benchmark result for `matching`; 0 if it has chosen its stage. Only in runs with `pipeline.speeds` or spares."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Leader -> members and trainers: the newest record. From any other peer, it redirects the receiver to the leader."""

    index: Natural
    digest: Digest
    ballot: Ballot
    pace: Annotated[int, Range(1, 16)] = 1
    """The factor by which the heartbeat interval is stretched while the run is idle. The receiver scales its timeout by it."""
    stay: bool = False
    """To a leaving member: keep serving until another member holds your stage's state."""


@dataclass(frozen=True, slots=True)
class TallyReport:
    """Member -> leader: the microbatches in my gradient. It is cumulative, so any later report replaces it."""

    ADDED: ClassVar[tuple[str, ...]] = ("fits", "flops")

    index: Natural
    step: Natural
    """The step being accumulated."""
    counted: IdSet
    synced: bool = True
    """False while this member is still fetching its stage's state."""
    leaving: bool = False
    """The member is draining. Keep it for the current step if that costs nothing, and then release it."""
    broken: bool = False
    """Its gradient of this step cannot be used (device error, non-finite), or its fetch failed: fence it."""
    fits: Stages = ()
    flops: Flops = 0.0


@dataclass(frozen=True, slots=True)
class Speed:
    """Member -> leader: my throughput at my stage. Sent with each heartbeat in runs that are rebalanced."""

    stage: Annotated[int, Range(0, 1023)]
    microbatches_per_second: Annotated[float, Range(SPEED_MIN, SPEED_MAX)]


@dataclass(frozen=True, slots=True)
class RecordsWanted:
    """Anyone -> member: send me the records from this index on."""

    first: Natural


@dataclass(frozen=True, slots=True)
class Records:
    """Consecutive records, oldest first; also how a new record is broadcast."""

    records: Annotated[tuple[Record, ...], Size(0, 64)]
    newest: Natural = 0
    """The index of the sender's newest record. If it is not among these, request the rest."""
    cut: bool = False
    """The sender no longer keeps the first records that were asked for."""


@dataclass(frozen=True, slots=True)
class HeldState:
    """The committed state that an evicted member still has. After a partition, it may be the last copy."""

    stage: Annotated[int, Range(0, 1023)]
    step: Natural
    epoch: Natural = 0
    """The term in which the step was committed. A later term may repeat the step."""


@dataclass(frozen=True, slots=True)
class JoinWanted:
    """Non-member -> leader: let me host a stage. Repeated until a record admits this incarnation."""

    ADDED: ClassVar[tuple[str, ...]] = ("fits", "flops", "insists")

    incarnation: Natural
    stage: Annotated[int, Range(0, 1023)] | None = None
    """None leaves the choice to the leader (protocols.pipeline.members.placement)."""
    holds: HeldState | None = None
    fits: Stages = ()
    flops: Flops = 0.0
    insists: bool = False
    """Its operator has chosen `stage`, so it is no spare even if that stage has its hosts."""


@dataclass(frozen=True, slots=True)
class Prepare:
    """Candidate -> members: promise me this ballot (Paxos phase 1a)."""

    index: Natural
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class Promise:
    """Member -> candidate: I refuse lower ballots from now on, and this is what I had accepted (phase 1b)."""

    index: Natural
    ballot: Ballot
    accepted_at: Ballot | None
    accepted: Record | None
    report: TallyReport


@dataclass(frozen=True)
class Reduce:
    """Leader -> members: stop counting, and all-reduce the gradients of these tallies within your stage."""

    ADDED: ClassVar[tuple[str, ...]] = ("audited",)

    index: Natural
    ballot: Ballot
    step: Natural
    tallies: Annotated[tuple[MemberTally, ...], Size(0, MEMBERS_MAX)]
    audited: bool = False
    """Copy your state before you apply this step, and keep your transcript of it."""

    @cached_property
    def counted(self) -> dict[PeerID, int]:
        """The microbatches that each member's gradient is to contribute."""
        return {entry.peer: unpack_ids(entry.counted) for entry in self.tallies}


@dataclass(frozen=True, slots=True)
class Reduced:
    """Member -> leader: I hold my stage's reduced gradient, or reject it (`rejections`)."""

    index: Natural
    ballot: Ballot
    gradient_hash: Digest
    squared_norm: Annotated[float, Range(0.0)]
    loss_sum: Annotated[float, Range(-1e11, 1e11)]
    """The sum over this member's counted microbatches (at most 65,536) at the last stage, and 0 elsewhere."""
    state_hash: Annotated[bytes, Size(0, 32)] = b""


@dataclass(frozen=True, slots=True)
class ReduceStuck:
    """Member -> leader: this peer blocks my all-reduce, or a microbatch (`stalls`)."""

    index: Natural
    ballot: Ballot
    peer: PeerID


@dataclass(frozen=True, slots=True)
class Accept:
    """Leader -> members: accept this record (phase 2a)."""

    index: Natural
    ballot: Ballot
    record: Record


@dataclass(frozen=True, slots=True)
class Accepted:
    """Member -> leader: I have accepted the record (phase 2b)."""

    index: Natural
    ballot: Ballot


@dataclass(frozen=True, slots=True)
class Refused:
    """Member -> candidate or leader: I promised a higher ballot, or your record is wrong."""

    index: Natural
    ballot: Ballot
    promised: Ballot
    reason: ReasonText


@dataclass(frozen=True, slots=True)
class WorkWanted:
    """Trainer -> leader: the microbatches that I hold, and how many more I can take. It also renews my leases."""

    step: Natural
    slots: Annotated[int, Range(0, 4096)]
    holding: IdSet
    """Training microbatches, followed by validation microbatches from bit `microbatches`."""
    seen: Natural = 0
    """The newest lease generation received. Later leases are still in flight."""


@dataclass(frozen=True, slots=True)
class Lease:
    """Leader -> trainer: these microbatches are yours until the step commits or you fall silent."""

    index: Natural
    step: Natural
    generation: Natural
    """Later leases of the same microbatch have a higher one; members refuse work under a lower one."""
    ids: IdSet
    """Bits from `microbatches` upward are validation microbatches, evaluated with the parameters of step - 1."""
    fresh: bool
    """These microbatches were never assigned before, so they need no claim."""
    lost: IdSet = b""
    """Microbatches that you reported but that another trainer now holds. Stop working on them."""
    counted: Annotated[tuple[MemberTally, ...], Size(0, MEMBERS_MAX)] = ()
    """If the lease is not fresh, the members' reported tallies of its microbatches."""
    signature: Signature = b""
    """The signature of this lease's grant (`grants`). The shell signs the leases that its core assigns."""

    def grant(self, leader: PeerID) -> Grant:
        """Return the grant that the trainer presents to members."""
        return Grant(leader, self.step, self.generation, self.ids, self.signature)


@dataclass(frozen=True, slots=True)
class Evaluated:
    """Trainer -> leader: the loss of one validation microbatch under the parameters of step - 1."""

    step: Natural
    microbatch: Natural
    loss: Loss


@dataclass(frozen=True, slots=True)
class Announcement:
    """Leader -> subscribers of the run's topic: this record has changed the membership."""

    index: Index


Message: TypeAlias = (
    Heartbeat
    | TallyReport
    | RecordsWanted
    | Records
    | JoinWanted
    | Prepare
    | Promise
    | Reduce
    | Reduced
    | ReduceStuck
    | Accept
    | Accepted
    | Refused
    | WorkWanted
    | Lease
    | Evaluated
    | Speed
)


def _body_of(message: Message) -> Any:
    has_added = isinstance(message, JoinWanted | TallyReport | Promise | Reduce)
    return encode_for_peers(message) if has_added else encode(message)


_TAGS: Final[dict[str, type[Any]]] = {
    "heartbeat": Heartbeat,
    "tally": TallyReport,
    "records-wanted": RecordsWanted,
    "records": Records,
    "join": JoinWanted,
    "prepare": Prepare,
    "promise": Promise,
    "reduce": Reduce,
    "reduced": Reduced,
    "stuck": ReduceStuck,
    "accept": Accept,
    "accepted": Accepted,
    "refused": Refused,
    "work": WorkWanted,
    "lease": Lease,
    "evaluated": Evaluated,
    "speed": Speed,
}
_CODEC: Final = Tagged[Message]("ledger message", _TAGS, _body_of)
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted


ANNOUNCEMENT_BYTES_MAX: Final = 32


def encode_announcement(announcement: Announcement) -> bytes:
    return bytes(msgpack.packb(encode(announcement)))


def decode_announcement_untrusted(data: bytes) -> Announcement:
    """Validate and decode an announcement. Raises RemoteProtocolError only."""
    if len(data) > ANNOUNCEMENT_BYTES_MAX:
        raise RemoteProtocolError("an announcement is longer than any can be")
    return decode_untrusted(Announcement, unpack_untrusted(data))
