"""Signed words: what a peer says on one matter, by hashes. It has one word on each, so two that differ prove that it lies.

A signature covers the run, the matter and what is said of it; whoever has the three and the signature needs nothing else.
"""

from __future__ import annotations

import hashlib
from dataclasses import dataclass
from typing import Annotated, Final

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.ports import Signer, VerifySignature
from murmura.protocols.schema import Size

Digest = Annotated[bytes, Size(32, 32)]
Signature = Annotated[bytes, Size(64, 64)]
_CONTEXT: Final = "murmura/verification/1"


@dataclass(frozen=True, slots=True)
class SignedStatement:
    """What one peer has signed on a matter that both sides know."""

    said: Digest
    """Hash of it."""
    signature: Signature


def digest(*about: bytes | int | str) -> bytes:
    """Hash some values, so that no other values have the same hash."""
    return hashlib.blake2b(bytes(msgpack.packb(about)), digest_size=32).digest()


def sign(signer: Signer, run: RunID, matter: bytes, said: bytes) -> SignedStatement:
    return SignedStatement(said, signer.sign(_signed_bytes(run, matter, said)))


def is_signed(
    word: SignedStatement, peer: PeerID, run: RunID, matter: bytes, verify: VerifySignature
) -> bool:
    """Tell whether a peer has said this on that matter."""
    return verify(peer, _signed_bytes(run, matter, word.said), word.signature)


def _signed_bytes(run: RunID, matter: bytes, said: bytes) -> bytes:
    return bytes(msgpack.packb([_CONTEXT, bytes(run), matter, said]))
