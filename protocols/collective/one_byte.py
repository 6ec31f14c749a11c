"""The arithmetic of Just One Byte: which directions a member tests, and what its bytes are worth.

Peers must get identical results, so only integers and exactly rounded operations are used.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Sequence
from typing import Final

LEVEL_MAX: Final = 127


def seed_of(lineage_hash: bytes, member: bytes) -> bytes:
    """Return the seed of a member's directions at one outer state. It is derived, and never sent."""
    return hashlib.blake2b(b"murmura directions" + lineage_hash + member, digest_size=16).digest()


def quantize(slopes: Sequence[float]) -> list[int]:
    """Return a signed byte for each slope. Only their ratios count, so no scale is needed."""
    largest = max(map(abs, slopes))
    return [round(slope / largest * LEVEL_MAX) if largest else 0 for slope in slopes]


def coefficients(payloads: Sequence[Sequence[int]], rate: float) -> list[list[float]]:
    """Return the step along each member's directions. Their squares add up to `rate` squared.

    Each member's bytes are normalized, so its share of that sum is its share of the nonzero bytes.
    No payload therefore counts for more than a full round of honest work.
    """
    counts = [sum(level != 0 for level in payload) for payload in payloads]
    steps = []
    for payload, count in zip(payloads, counts, strict=True):
        square = sum(level * level for level in payload)
        scale = rate * math.sqrt(count / (sum(counts) * square)) if count else 0.0
        steps.append([scale * level for level in payload])
    return steps
