"""How good the ways to other peers are, as far as that is known before any work has gone over them.

What is measured counts for itself: a slow peer is given less, whatever makes it slow. This is for the first requests, and for
decisions that others must be able to follow.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from murmura.protocols.ids import PeerID

RELAYED_FACTOR: Final = 2.0
"""A peer that is reached through a third one is taken to be so many times slower: its bytes take two lines, one of them shared."""
DIRECT_BYTES_PER_S: Final = 4e6
"""Of a line about which its owner has said nothing. Only proportions count."""

IsRelayed: TypeAlias = Callable[[PeerID], bool]


def nobody_is_relayed(peer: PeerID) -> bool:
    return False
