"""The allowlist of a restricted run, signed by the owner that the run file names.

The newest list wins. Every peer forwards it, so it reaches peers that were offline.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Final

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.schema import Natural, Size
from murmura.protocols.wire.ports import Signer, VerifySignature

ALLOWLIST_SERVICE: Final = "guests"
ALLOWED_MAX: Final = 256
_CONTEXT: Final = "murmura/guests/1"


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedAllowlist:
    """The peers that may take part, besides the owner."""

    number: Natural
    """Higher than that of any earlier list."""
    peers: Annotated[tuple[PeerID, ...], Size(0, ALLOWED_MAX)]
    signature: Annotated[bytes, Size(64, 64)]

    def is_signed(self, owner: PeerID, run: RunID, verify: VerifySignature) -> bool:
        return verify(owner, _signed_bytes(run, self.number, self.peers), self.signature)


@dataclass(frozen=True, slots=True, kw_only=True)
class Introduction:
    """The message of the `guests` service, in which two peers exchange their allowlists."""

    known: SignedAllowlist | None = None
    heard: bool = True
    """In a reply: whether the requester may take part, as far as the sender knows."""


def new_list(signer: Signer, run: RunID, number: int, peers: Collection[PeerID]) -> SignedAllowlist:
    """Create and sign an allowlist as the owner."""
    named = tuple(sorted(peers))
    signature = signer.sign(_signed_bytes(run, number, named))
    return SignedAllowlist(number=number, peers=named, signature=signature)


def _signed_bytes(run: RunID, number: int, peers: tuple[PeerID, ...]) -> bytes:
    return bytes(msgpack.packb([_CONTEXT, bytes(run), number, [bytes(peer) for peer in peers]]))
