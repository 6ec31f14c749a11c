"""Who may take part in a run that is for certain people: a list, signed by the run's owner, whom the run file names.

The newest list counts. Everybody hands it on, so it reaches those who were away; nobody but the owner can write one.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Final

import msgpack

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.ports import Signer, VerifySignature
from murmura.protocols.schema import Natural, Size

ALLOWLIST_SERVICE: Final = "guests"
ALLOWED_MAX: Final = 256
_CONTEXT: Final = "murmura/guests/1"


@dataclass(frozen=True, slots=True, kw_only=True)
class SignedAllowlist:
    """Those who may take part, besides the owner."""

    number: Natural
    """Larger than that of any list before."""
    peers: Annotated[tuple[PeerID, ...], Size(0, ALLOWED_MAX)]
    signature: Annotated[bytes, Size(64, 64)]

    def is_signed(self, owner: PeerID, run: RunID, verify: VerifySignature) -> bool:
        return verify(owner, _signed_bytes(run, self.number, self.peers), self.signature)


@dataclass(frozen=True, slots=True, kw_only=True)
class Introduction:
    """What two peers say to each other on the service `guests`: the list that they know."""

    known: SignedAllowlist | None = None
    heard: bool = True
    """In an answer: whether the asker may take part, as far as the sender knows."""


def new_list(signer: Signer, run: RunID, number: int, peers: Collection[PeerID]) -> SignedAllowlist:
    """Write a list, as the owner."""
    named = tuple(sorted(peers))
    signature = signer.sign(_signed_bytes(run, number, named))
    return SignedAllowlist(number=number, peers=named, signature=signature)


def _signed_bytes(run: RunID, number: int, peers: tuple[PeerID, ...]) -> bytes:
    return bytes(msgpack.packb([_CONTEXT, bytes(run), number, [bytes(peer) for peer in peers]]))
