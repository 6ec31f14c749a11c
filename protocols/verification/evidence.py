"""Self-contained proofs that a peer is Byzantine. Any peer in the run can verify one at any time.

| proof | culprit | reason |
|---|---|---|
| Contradiction | the signer | it signed two different statements on one subject |
| Judgement, guilty | the accused | members of the exchange recomputed its work and got another result |
| Judgement, not guilty | the accuser | they reproduced what the accused had submitted |

A peer accepts a judgement if the voters include a majority of the run's judges it knows (`binds`).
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
from murmura.protocols.schema import Size
from murmura.protocols.verification.messages import Committed, group_digest
from murmura.protocols.verification.statements import (
    Digest,
    Signature,
    SignedStatement,
    digest,
    is_signed,
)
from murmura.protocols.wire.ports import VerifySignature
from murmura.protocols.wire.untrusted import Tagged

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
    """The commitment of the accused, which identifies the members."""
    members: Annotated[tuple[Peer, ...], Size(3, MEMBERS_MAX)]
    """The members of the exchange, in PeerID order."""
    votes: Annotated[tuple[Vote, ...], Size(2, MEMBERS_MAX)]
    """The concurring votes."""
    charge: Charge | None = None
    """Set for an acquittal, which convicts the accuser."""


Evidence: TypeAlias = Contradiction | Judgement
_TAGS: Final[dict[str, type[Evidence]]] = {"contradiction": Contradiction, "judgement": Judgement}
_CODEC: Final = Tagged[Evidence]("evidence", _TAGS)


@dataclass(frozen=True, slots=True)
class Proven:
    """The conclusion of verified evidence."""

    offender: PeerID
    reason: str
    proof: bytes
    """Hash of the evidence."""
    voters: frozenset[PeerID] = frozenset()
    """The members that voted. Empty if the culprit's own signatures suffice."""
    members: frozenset[PeerID] = frozenset()
    """The members of the judged exchange."""

    def binds(self, judges: Collection[PeerID], more: Iterable[PeerID] = ()) -> bool:
        """Return whether enough peers support this evidence.

        The peer that forms a group chooses its members, and a Sybil attacker can hold most seats. So
        only a majority of the run's peers that are past probation is convincing.

        Args:
          more: voters against the same peer in other evidence.
        """
        voters = self.voters.union(more).intersection(judges)
        return not self.voters or 2 * len(voters) > len(judges)


def encode_evidence(evidence: Evidence) -> bytes:
    return bytes(msgpack.packb(_CODEC.encode(evidence)))


def examine_untrusted(raw: bytes, run: RunID, verify: VerifySignature) -> Proven:
    """Return the culprit of this evidence. Raises RemoteProtocolError if it proves nothing."""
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
    members = found.members
    commitment = found.committed.commitment
    charge = found.charge
    word = found.committed.word
    voters = {vote.member for vote in found.votes}
    places = {*voters, found.accused, *([charge.accuser] if charge else [])}
    if list(members) != sorted({*members}) or max(places) >= len(members):
        raise RemoteProtocolError("a judgement by no group")
    if commitment.group != group_digest(members) or not is_signed(
        word, members[found.accused], run, commitment.place, verify
    ):
        raise RemoteProtocolError("the accused has not signed that it was in this group")
    said = GUILTY if charge is None else INNOCENT
    matter = verdict_subject(word.said)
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
    if not is_signed(accused_of, accuser, run, charge_subject(word.said), verify):
        raise RemoteProtocolError("an accusation that its member has not signed")
    return Proven(accuser, "accused a peer falsely", proof, judges, frozenset(members))


def verdict_subject(committed: bytes) -> bytes:
    """Return the subject that judges sign for a verdict on this commitment (its `said`)."""
    return digest("verdict", committed)


def charge_subject(committed: bytes) -> bytes:
    """Return the subject that a member signs to accuse the author of this commitment."""
    return digest("accusation", committed)
