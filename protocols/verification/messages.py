"""Messages between the members of a verified round. All are small.

| service `verification` | from, to | content |
|---|---|---|
| Committed (call and reply) | member <-> member, before any vector is sent | hash of what it will send |
| ChunkWanted (call; the reply is the chunk) | member -> recipient | request for what a member sent it |
| Reveal (cast) | member -> members, once the mean is agreed on | random share, signed statements seen |
| Accusation (cast) | member -> members | a member's work is wrong in this chunk |
| Verdict (cast) | member -> members | the result of recomputing it |

A **place** is the hash that identifies a committed exchange, and the subject that its members sign.
Tags are part of the wire format: a new message gets a new tag, and a tag never changes its meaning.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

import msgpack

from murmura.protocols.averaging.calls import ChunkIndex
from murmura.protocols.averaging.messages import MEMBERS_MAX, Attempt, MemberIndex
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Natural, Size, encode
from murmura.protocols.verification.statements import Digest, Signature, SignedStatement, digest
from murmura.protocols.wire.formats import tagged
from murmura.protocols.wire.untrusted import Tagged


@dataclass(frozen=True, slots=True)
class Commitment:
    """Hashes of what a member submits to one exchange."""

    round_id: Digest
    exchange: Attempt
    group: Digest
    """`group_digest` of the members. By signing it, a member agrees to be judged by them."""
    steps: Natural
    """Local steps that are in its vector."""
    chunks: Digest
    """Hash of all its chunk hashes."""
    secret: Digest
    """Hash of its share of the randomness, which it reveals when the mean is agreed on."""

    @property
    def place(self) -> bytes:
        """The subject of the signature. A member commits only once per exchange."""
        return place_of(self.round_id, self.exchange)

    @property
    def said(self) -> bytes:
        return digest(bytes(msgpack.packb(encode(self))))


def place_of(round_id: bytes, exchange: int) -> bytes:
    return digest("commitment", round_id, exchange)


def sum_subject(place: bytes) -> bytes:
    """Return the subject under which a member signs its summed part, with the hash in `Result`."""
    return digest("sum", place)


def group_digest(members: Sequence[PeerID]) -> bytes:
    """Hash a list of members, given in PeerID order."""
    return digest("group", *map(bytes, members))


@dataclass(frozen=True, slots=True)
class Committed:
    commitment: Commitment
    signature: Signature

    @property
    def word(self) -> SignedStatement:
        return SignedStatement(self.commitment.said, self.signature)


@dataclass(frozen=True, slots=True)
class ChunkWanted:
    place: Digest
    member: MemberIndex
    """The member that sent the chunk."""
    chunk: ChunkIndex
    """Index into that member's whole vector."""


@dataclass(frozen=True, slots=True)
class Summed:
    """A member's signed statement on its part of the mean."""

    member: MemberIndex
    word: SignedStatement


@dataclass(frozen=True, slots=True)
class Reveal:
    place: Digest
    secret: Digest
    words: Annotated[tuple[SignedStatement, ...], Size(1, MEMBERS_MAX)]
    """All members' commitments as the sender received them, which exposes equivocation."""
    sums: Annotated[tuple[Summed, ...], Size(0, MEMBERS_MAX)] = ()
    """Likewise for their parts of the mean, as far as the sender has them."""


@dataclass(frozen=True, slots=True)
class Accusation:
    """Disputes the vector that a member submitted, or the part that it summed for the group."""

    place: Digest
    accused: MemberIndex
    said: Digest
    """The commitment of the accused, as the sender received it."""
    chunk: ChunkIndex
    """Index into the submitted vector. Offset by the total chunk count, it refers to the sum."""
    signature: Signature


@dataclass(frozen=True, slots=True)
class Verdict:
    place: Digest
    accused: MemberIndex
    said: Digest
    """As in Accusation."""
    guilty: bool
    signature: Signature


Cast: TypeAlias = Reveal | Accusation | Verdict
Message: TypeAlias = Committed | ChunkWanted | Cast
_TAGS: Final[dict[str, type[Message]]] = {
    "committed": Committed,
    "chunk-wanted": ChunkWanted,
    "reveal": Reveal,
    "accusation": Accusation,
    "verdict": Verdict,
}
_CODEC: Final = Tagged[Message]("verification message", _TAGS)
MESSAGES: Final = tagged(_CODEC)
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted
