"""What members of a verified round say to each other. All of it is small.

| service `verification` | from, to | says |
|---|---|---|
| Committed (call; the answer is one, too) | member <-> member, before any vector is sent | this is the hash of what I will send |
| ChunkWanted (call; the answer is the chunk) | member -> who was sent it | what did this member send you? |
| Reveal (cast) | member -> members, once the mean is agreed on | my share of the randomness, and what I have seen signed |
| Accusation (cast) | member -> members | this one's work is not what it should be: look at this chunk |
| Verdict (cast) | member -> members | I have recomputed it |

A committed exchange is a **place**: the hash that all its members sign about. Tags are part of the wire form: adding a message
adds a tag, an old tag never changes its meaning.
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
from murmura.protocols.untrusted import Tagged
from murmura.protocols.verification.statements import Digest, Signature, SignedStatement, digest


@dataclass(frozen=True, slots=True)
class Commitment:
    """What a member hands in to one exchange, by hashes."""

    round_id: Digest
    exchange: Attempt
    group: Digest
    """`group_digest` of those who exchange: who signs this has agreed to be judged by them."""
    steps: Natural
    """Local steps that are in its vector."""
    chunks: Digest
    """Over the hashes of all its chunks."""
    secret: Digest
    """Hash of its share of the randomness, which it reveals when the mean is agreed on."""

    @property
    def place(self) -> bytes:
        """What it is signed about: a member commits once to an exchange."""
        return place_of(self.round_id, self.exchange)

    @property
    def said(self) -> bytes:
        return digest(bytes(msgpack.packb(encode(self))))


def place_of(round_id: bytes, exchange: int) -> bytes:
    return digest("commitment", round_id, exchange)


def sum_matter(place: bytes) -> bytes:
    """Return what a member signs about who has summed its part: by the hash that `Result` has of it, too."""
    return digest("sum", place)


def group_digest(members: Sequence[PeerID]) -> bytes:
    """Name a list of members, in PeerID order."""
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
    """Who has sent it."""
    chunk: ChunkIndex
    """Of its whole vector."""


@dataclass(frozen=True, slots=True)
class Summed:
    """What a member has signed of its part of the mean."""

    member: MemberIndex
    word: SignedStatement


@dataclass(frozen=True, slots=True)
class Reveal:
    place: Digest
    secret: Digest
    words: Annotated[tuple[SignedStatement, ...], Size(1, MEMBERS_MAX)]
    """The commitments of all members, as the sender knows them: who has signed two is found out."""
    sums: Annotated[tuple[Summed, ...], Size(0, MEMBERS_MAX)] = ()
    """The same of their parts of the mean, by all of whom the sender has one."""


@dataclass(frozen=True, slots=True)
class Accusation:
    """Of what a member has handed in, or of what it has summed for all."""

    place: Digest
    accused: MemberIndex
    said: Digest
    """What the accused has committed to, as the sender knows it."""
    chunk: ChunkIndex
    """Of the whole vector, as it was handed in; with the number of all chunks added, its sum."""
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
encode_message = _CODEC.encode
decode_message_untrusted = _CODEC.decode_untrusted
