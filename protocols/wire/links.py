"""Prior estimates of link quality, for use before any traffic has been measured.

Measurements take over later: a slow peer gets less work, whatever the cause. These priors serve the
first requests, and decisions that other peers must be able to reproduce.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, TypeAlias

from murmura.protocols.ids import PeerID

RELAYED_FACTOR: Final = 2.0
"""The assumed slowdown of a relayed peer, whose traffic crosses two links, one of them shared."""
DIRECT_BYTES_PER_S: Final = 4e6
"""The default bandwidth of a link whose owner has stated none. Only ratios matter."""

IsRelayed: TypeAlias = Callable[[PeerID], bool]


def nobody_is_relayed(peer: PeerID) -> bool:
    return False
