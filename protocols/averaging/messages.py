"""The messages that form a group and commit its mean. All are small, and sent one-way.

| Message | Direction | Meaning |
|---|---|---|
| Join | peer -> rendezvous | Requests a group; repeated until one is formed |
| Noted | rendezvous -> peer | Acknowledges a Join, and names the sender's own rendezvous peer |
| Late | rendezvous -> peer | The round is over, or was formed without the peer |
| Alone | rendezvous -> peer | No other peer has joined |
| Come | rendezvous -> missing peer | Others are waiting for this round |
| Form | rendezvous -> members | Offers a group |
| Agree, Decline | member -> rendezvous | Answers a Form |
| Begin | attempt's owner -> members | Starts or resumes an exchange, or adopts the result of a finished one |
| Have | member -> members | The sender holds the whole mean of an exchange (Paxos: accepted) |
| Trouble | member -> members | Accuses a member of not delivering |
| Prepare, Promise | attempt's owner <-> members | Paxos phase 1 |
| Leaving | member -> members | The sender has left the round |

A round's ID is the hash of its Form and the sender, so a Byzantine rendezvous peer cannot give two
member lists the same ID. Tags are part of the wire format and never change their meaning.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Annotated, ClassVar, Final, TypeAlias

import msgpack

from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Natural, Range, Size, encode_for_peers
from murmura.protocols.wire.untrusted import Tagged

MEMBERS_MAX: Final = 65
ATTEMPT_MAX: Final = 10_000

Key = Annotated[str, Size(1, 64)]
Note = Annotated[bytes, Size(0, 256)]
"""Opaque here. Every member of a group gets the same note of each of the others."""
Digest = Annotated[bytes, Size(32, 32)]
Attempt = Annotated[int, Range(1, ATTEMPT_MAX)]
MemberIndex = Annotated[int, Range(0, MEMBERS_MAX - 1)]
Group = Annotated[tuple[MemberIndex, ...], Size(1, MEMBERS_MAX)]
"""The members of an exchange, as increasing indices into the Form. The i-th one owns shard i."""
Digests = Annotated[tuple[Digest, ...], Size(1, MEMBERS_MAX)]
"""The hashes of a mean's shards, in group order."""


@dataclass(frozen=True, slots=True)
class Member:
    """One peer of a group."""

    ADDED: ClassVar[tuple[str, ...]] = ("note",)

    peer: Annotated[PeerID, Size(2, 64)]
    weight: Annotated[float, Range(0.0, 1e12)]
    bandwidth: Annotated[float, Range(0.0, 1e12)]
    """Self-reported, in bytes per second; 0 if unknown. Faster members get larger shards."""
    note: Note = b""


@dataclass(frozen=True, slots=True)
class Join:
    ADDED: ClassVar[tuple[str, ...]] = ("note",)

    key: Key
    version: Natural
    layout: Digest
    """A hash of what a group must have in common, such as the vector's length and the codec."""
    weight: Annotated[float, Range(0.0, 1e12)]
    bandwidth: Annotated[float, Range(0.0, 1e12)]
    note: Note = b""


@dataclass(frozen=True, slots=True)
class Noted:
    key: Key
    version: Natural
    meeting: Annotated[PeerID, Size(2, 64)]
    """The sender's own rendezvous peer, so that peers with different contacts converge on one."""


@dataclass(frozen=True, slots=True)
class Late:
    key: Key
    version: Natural
    newest: Natural
    """The sender's own version."""


@dataclass(frozen=True, slots=True)
class Alone:
    key: Key
    version: Natural


@dataclass(frozen=True, slots=True)
class Come:
    key: Key
    version: Natural


@dataclass(frozen=True, slots=True)
class Form:
    key: Key
    version: Natural
    layout: Digest
    nonce: Natural
    """Random, so that forming the same group again gives a new round ID."""
    spread_s: Annotated[float, Range(0.0, 1e6)]
    """The time from the first member's arrival to the last, which sets the next group's wait."""
    members: Annotated[tuple[Member, ...], Size(2, MEMBERS_MAX)]
    """In the order of their PeerIDs."""


@dataclass(frozen=True, slots=True)
class Agree:
    round_id: Digest


@dataclass(frozen=True, slots=True)
class Decline:
    round_id: Digest


@dataclass(frozen=True, slots=True)
class Result:
    """Identifies a finished exchange and its mean."""

    ADDED: ClassVar[tuple[str, ...]] = ("earlier",)

    exchange: Attempt
    """The attempt in which the vectors were exchanged."""
    group: Group
    digests: Digests
    earlier: Annotated[tuple[Group, ...], Size(0, MEMBERS_MAX // 2)] = ()
    """If it was resumed: its group before each departure, which determines the shards."""


@dataclass(frozen=True, slots=True)
class Begin:
    ADDED: ClassVar[tuple[str, ...]] = ("resumes",)

    round_id: Digest
    attempt: Attempt
    group: Group
    """The members that exchange vectors, if `result` is None."""
    result: Result | None = None
    """A result to adopt instead of a new exchange. It may be committed already."""
    holders: Annotated[tuple[MemberIndex, ...], Size(0, MEMBERS_MAX)] = ()
    """The members that hold `result`."""
    resumes: Attempt | None = None
    """The attempt whose exchange `group` continues."""


@dataclass(frozen=True, slots=True)
class Have:
    round_id: Digest
    attempt: Attempt
    result: Result


@dataclass(frozen=True, slots=True)
class Trouble:
    round_id: Digest
    attempt: Attempt
    accused: MemberIndex


@dataclass(frozen=True, slots=True)
class Prepare:
    round_id: Digest
    attempt: Attempt


@dataclass(frozen=True, slots=True)
class Offer:
    """A member's consent to resume its exchange with fewer members."""

    exchange: Attempt
    group: Group
    doubted: Annotated[tuple[MemberIndex, ...], Size(0, MEMBERS_MAX)]
    """The members whose values must not stay in the mean without them (`caution`)."""


@dataclass(frozen=True, slots=True)
class Promise:
    ADDED: ClassVar[tuple[str, ...]] = ("offer",)

    round_id: Digest
    attempt: Attempt
    accepted: Annotated[int, Range(0, ATTEMPT_MAX)]
    """The last attempt in which this member sent Have; 0 if none."""
    result: Result | None
    """The result of that attempt or, if `accepted` is 0, one that it holds but has not accepted."""
    offer: Offer | None = None


@dataclass(frozen=True, slots=True)
class Leaving:
    round_id: Digest


RoundMessage: TypeAlias = Begin | Have | Trouble | Prepare | Promise | Leaving
Message: TypeAlias = Join | Noted | Late | Alone | Come | Form | Agree | Decline | RoundMessage
_TAGS: Final[dict[str, type[Message]]] = {
    "join": Join,
    "noted": Noted,
    "late": Late,
    "alone": Alone,
    "come": Come,
    "form": Form,
    "agree": Agree,
    "decline": Decline,
    "begin": Begin,
    "have": Have,
    "trouble": Trouble,
    "prepare": Prepare,
    "promise": Promise,
    "leaving": Leaving,
}
_CODEC: Final = Tagged[Message]("averaging message", _TAGS, encode_for_peers)
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted


def round_id_of(form: Form, meeting: PeerID) -> bytes:
    """Return the ID of the round that a rendezvous peer offers with this Form."""
    packed = msgpack.packb(["murmura averaging round", bytes(meeting), encode_for_peers(form)])
    return hashlib.blake2b(packed, digest_size=32).digest()
