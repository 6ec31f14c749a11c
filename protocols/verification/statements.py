"""Signed statements. A peer signs one hash per subject (`matter`), so two prove equivocation.

A signature covers the run, the subject and the content hash, and nothing else is needed to verify it.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Annotated, Final

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.schema import Size
from murmura.protocols.wire.ports import Signer, VerifySignature

Digest = Annotated[bytes, Size(32, 32)]
Signature = Annotated[bytes, Size(64, 64)]
_CONTEXT: Final = "murmura/verification/1"


@dataclass(frozen=True, slots=True)
class SignedStatement:
    """One peer's signed statement on a subject that both sides know."""

    said: Digest
    """Hash of the content."""
    signature: Signature


def digest(*about: bytes | int | str) -> bytes:
    """Hash a sequence of values with an unambiguous encoding."""
    return hashlib.blake2b(bytes(msgpack.packb(about)), digest_size=32).digest()


def sign(signer: Signer, run: RunID, matter: bytes, said: bytes) -> SignedStatement:
    return SignedStatement(said, signer.sign(_signed_bytes(run, matter, said)))


def is_signed(
    word: SignedStatement, peer: PeerID, run: RunID, matter: bytes, verify: VerifySignature
) -> bool:
    """Return whether the peer signed this statement on that subject."""
    return verify(peer, _signed_bytes(run, matter, word.said), word.signature)


def _signed_bytes(run: RunID, matter: bytes, said: bytes) -> bytes:
    return bytes(msgpack.packb([_CONTEXT, bytes(run), matter, said]))
