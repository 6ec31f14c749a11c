"""Hosts of one expert, and their offers."""

from __future__ import annotations

import random

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.generation import next_generation
from murmura.protocols.moe.messages import SnapshotOffer
from murmura.protocols.moe.uid import Grid

UIDS = list(Grid("ffn0", (2, 1)).uids())
UID, LATER = UIDS
ME, OTHER, NEXT = PeerID(b"me"), PeerID(b"other"), PeerID(b"next")
RNG = random.Random(5)
FIRST = next_generation(0, RNG)
SECOND = next_generation(FIRST, RNG)
STALE = next_generation(SECOND, random.Random(6))
"""In which OTHER has resumed from an old snapshot."""


def offer(version: int, *, host: PeerID = ME, generation: int = SECOND) -> SnapshotOffer:
    root = bytes([version]) * 32
    return SnapshotOffer(str(UID), generation, version, root, host, bytes(64))
