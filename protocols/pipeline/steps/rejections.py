"""How a replica rejects its stage's reduced gradient, and whom the leader evicts for it.

A rejection takes the place of the gradient hash in `Reduced`, and differs for each sender. A leader
of any release therefore sees replicas that disagree, and has the stage compute the step again.
"""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID

_MARK: Final = b"rejected:"
_TAG_BYTES: Final = 11


@dataclass(frozen=True, slots=True)
class Rejection:
    """A replica's finding. `accused` is None if the fault may lie in another stage."""

    accused: PeerID | None = None
    of_sum: bool = False
    """The sum that the accused returned is wrong, rather than its own gradient."""

    def as_hash(self, sender: PeerID) -> bytes:
        return _MARK + bytes([self.of_sum]) + _tag(sender) + _tag(self.accused or b"")


def is_rejection(gradient_hash: bytes) -> bool:
    return gradient_hash.startswith(_MARK)


def outvoted(hashes: Mapping[PeerID, bytes], leader: PeerID) -> set[PeerID]:
    """Return the replicas that most others of their stage accuse, or else the leader.

    Args:
      hashes: The hash that each replica of one stage has reported.
    """
    by_tag = {_tag(peer): peer for peer in hashes}
    accusers: dict[PeerID, set[PeerID]] = defaultdict(set)
    for sender, reported in hashes.items():
        accused = by_tag.get(reported[-_TAG_BYTES:])
        if not is_rejection(reported) or accused is None or accused == sender:
            continue
        # A replica that rejects its own sum may have been given a false contribution.
        if not (reported[len(_MARK)] and is_rejection(hashes[accused])):
            accusers[accused].add(sender)
    by_most = {
        peer
        for peer, senders in accusers.items()
        if 2 * len(senders) >= len(hashes)
        and (len(senders) > 1 or not (peer == leader or is_rejection(hashes[peer])))
    }
    return by_most or {peer for peer, senders in accusers.items() if leader in senders}


def _tag(peer: bytes) -> bytes:
    return hashlib.sha256(peer).digest()[:_TAG_BYTES]
