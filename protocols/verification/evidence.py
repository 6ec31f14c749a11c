"""Proofs that a peer has lied. Anybody in the run can check one, at any time, with nothing but its bytes.

| proof | who has lied | because |
|---|---|---|
| Contradiction | the signer | it has signed two different words on one matter |
| Judgement, guilty | whose work it was | peers that were in the exchange have recomputed it, and found another outcome |
| Judgement, not guilty | the accuser | they have found what it had handed in |

A judgement binds whoever knows more than half of the run's judges among them (`binds`).
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Annotated, Final, TypeAlias

import msgpack

from murmura.protocols.averaging.messages import MEMBERS_MAX, MemberIndex
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.ports import VerifySignature
from murmura.protocols.schema import Size
from murmura.protocols.untrusted import Tagged
from murmura.protocols.verification.messages import Committed, group_digest
from murmura.protocols.verification.statements import (
    Digest,
    Signature,
    SignedStatement,
    digest,
    is_signed,
)

EVIDENCE_BYTES_MAX: Final = 16 * 1024
"""A judgement by 64 members has 8 KB."""
GUILTY: Final = digest("guilty")
INNOCENT: Final = digest("innocent")

Peer = Annotated[PeerID, Size(2, 64)]


@dataclass(frozen=True, slots=True)
class Contradiction:
    signer: Peer
    matter: Digest
    one: SignedStatement
    other: SignedStatement


@dataclass(frozen=True, slots=True)
class Vote:
    """A member's signed verdict."""

    member: MemberIndex
    signature: Signature


@dataclass(frozen=True, slots=True)
class Charge:
    """A member's signed accusation."""

    accuser: MemberIndex
    chunk: Digest
    signature: Signature


@dataclass(frozen=True, slots=True)
class Judgement:
    accused: MemberIndex
    committed: Committed
    """By the accused: it names the members."""
    members: Annotated[tuple[Peer, ...], Size(3, MEMBERS_MAX)]
    """Of the exchange, in PeerID order."""
    votes: Annotated[tuple[Vote, ...], Size(2, MEMBERS_MAX)]
    """That agree."""
    charge: Charge | None = None
    """Set when they say that it is not guilty: then the accuser is."""


Evidence: TypeAlias = Contradiction | Judgement
_TAGS: Final[dict[str, type[Evidence]]] = {"contradiction": Contradiction, "judgement": Judgement}
_CODEC: Final = Tagged[Evidence]("evidence", _TAGS)


@dataclass(frozen=True, slots=True)
class Proven:
    """What evidence comes to."""

    liar: PeerID
    reason: str
    proof: bytes
    """Hash of the evidence."""
    voters: frozenset[PeerID] = frozenset()
    """Members that have judged; nobody where the liar's own signatures are enough."""
    members: frozenset[PeerID] = frozenset()
    """Of the exchange that was judged."""

    def binds(self, judges: Collection[PeerID], more: Iterable[PeerID] = ()) -> bool:
        """Tell whether enough peers stand behind it.

        Whoever forms a group chooses its members, and who comes with many identities is most of them: so only more than half of
        those in the run whose work is used can convince others.

        Args:
          more: who has judged the same peer in other evidence.
        """
        voters = self.voters.union(more).intersection(judges)
        return not self.voters or 2 * len(voters) > len(judges)


def encode_evidence(evidence: Evidence) -> bytes:
    return bytes(msgpack.packb(_CODEC.encode(evidence)))


def examine_untrusted(raw: bytes, run: RunID, verify: VerifySignature) -> Proven:
    """Say who has lied, by this evidence. Raises RemoteProtocolError when it proves nothing."""
    if len(raw) > EVIDENCE_BYTES_MAX:
        raise RemoteProtocolError(f"evidence of {len(raw)} bytes")
    evidence = _CODEC.decode_untrusted(unpack_untrusted(raw))
    proof = hashlib.blake2b(raw, digest_size=32).digest()
    if isinstance(evidence, Contradiction):
        _check_contradiction(evidence, run, verify)
        return Proven(evidence.signer, "signed two contradictory statements", proof)
    return _judged(evidence, run, verify, proof)


def _check_contradiction(found: Contradiction, run: RunID, verify: VerifySignature) -> None:
    both = (found.one, found.other)
    signed = all(is_signed(word, found.signer, run, found.matter, verify) for word in both)
    if found.one.said == found.other.said or not signed:
        raise RemoteProtocolError("these signatures contradict nothing")


def _judged(found: Judgement, run: RunID, verify: VerifySignature, proof: bytes) -> Proven:
    members, commitment = found.members, found.committed.commitment
    charge, word = found.charge, found.committed.word
    voters = {vote.member for vote in found.votes}
    places = {*voters, found.accused, *([charge.accuser] if charge else [])}
    if list(members) != sorted({*members}) or max(places) >= len(members):
        raise RemoteProtocolError("a judgement by no group")
    if commitment.group != group_digest(members) or not is_signed(
        word, members[found.accused], run, commitment.place, verify
    ):
        raise RemoteProtocolError("the accused has not signed that it was in this group")
    said = GUILTY if charge is None else INNOCENT
    matter = verdict_matter(word.said)
    for vote in found.votes:
        if not is_signed(
            SignedStatement(said, vote.signature), members[vote.member], run, matter, verify
        ):
            raise RemoteProtocolError("a verdict that its member has not signed")
    judges = frozenset(members[index] for index in voters)
    if charge is None:
        reason = "submitted a result that it did not compute"
        return Proven(members[found.accused], reason, proof, judges, frozenset(members))
    accuser = members[charge.accuser]
    accused_of = SignedStatement(charge.chunk, charge.signature)
    if not is_signed(accused_of, accuser, run, charge_matter(word.said), verify):
        raise RemoteProtocolError("an accusation that its member has not signed")
    return Proven(accuser, "accused a peer falsely", proof, judges, frozenset(members))


def verdict_matter(committed: bytes) -> bytes:
    """Return what members sign about who judge this commitment (its `said`)."""
    return digest("verdict", committed)


def charge_matter(committed: bytes) -> bytes:
    """Return what a member signs about who accuses the peer of this commitment."""
    return digest("accusation", committed)
