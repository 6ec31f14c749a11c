"""An exchange without numbers: what each member has committed to, and in which chunk its work is false."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.verification.messages import (
    Commitment,
    Committed,
    Summed,
    group_digest,
    sum_subject,
)
from murmura.protocols.verification.statements import SignedStatement, digest, sign

RUN = RunID(b"simulated run".ljust(32))
CHUNKS = 4


class SimSigner:
    """Implements protocols.wire.ports.Signer at the price of a hash. Whoever lies could forge it, and does not."""

    def __init__(self, peer_id: PeerID) -> None:
        self.peer_id = peer_id

    def sign(self, message: bytes) -> bytes:
        return hashlib.blake2b(message, key=bytes(self.peer_id)).digest()


def verify(peer: PeerID, message: bytes, signature: bytes) -> bool:
    return SimSigner(peer).sign(message) == signature


@dataclass(frozen=True, slots=True)
class Exchange:
    """One exchange that counts."""

    number: int
    members: tuple[PeerID, ...]
    two_faced: frozenset[PeerID]
    """They commit to one thing here, and to another there."""
    false: dict[PeerID, int] = field(default_factory=dict)
    """Whose work is not what it should be, and in which chunk."""
    joiners: frozenset[PeerID] = frozenset()
    """Whose work is not used yet."""
    sums_twice: frozenset[PeerID] = frozenset()
    """They give one sum of their part here, and another there."""
    last: bool = False

    def secret(self, peer: PeerID) -> bytes:
        return digest("secret", self.number, bytes(peer))

    def told(self, listener: PeerID) -> tuple[Committed, ...]:
        """Return what the members have committed to, as one of them was told."""
        return tuple(self._committed(peer, listener) for peer in self.members)

    def sums(self, listener: PeerID) -> tuple[Summed, ...]:
        """Return what those who sum a part have signed, as one member was told."""
        place = self.told(listener)[0].commitment.place
        return tuple(
            Summed(index, self._summed(peer, place, self._face(listener, peer in self.sums_twice)))
            for index, peer in enumerate(self.members)
            if peer != listener and peer not in self.joiners
        )

    def _summed(self, peer: PeerID, place: bytes, face: int) -> SignedStatement:
        said = digest("sum", self.number, bytes(peer), face)
        return sign(SimSigner(peer), RUN, sum_subject(place), said)

    def _face(self, listener: PeerID, is_false: bool) -> int:
        return self.members.index(listener) % 2 * is_false

    def _committed(self, peer: PeerID, listener: PeerID) -> Committed:
        face = self._face(listener, peer in self.two_faced)
        commitment = Commitment(
            round_id=digest("round", self.number),
            exchange=1,
            group=group_digest(self.members),
            steps=10,
            chunks=digest("chunks", self.number, bytes(peer), face),
            secret=digest(self.secret(peer)),
        )
        word = sign(SimSigner(peer), RUN, commitment.place, commitment.said)
        return Committed(commitment, word.signature)
