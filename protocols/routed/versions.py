"""The versions of an author's cards, of which the highest prevails.

The high bits are the time of the author's last decision to withdraw or to publish, and the low bits
are the seconds since. A card that a node signs by itself therefore never outranks a later decision,
even one that the node has forgotten because its disk was restored from a backup.
"""

from __future__ import annotations

from typing import Final

_AGE_BITS: Final = 30
_UNDECIDED_MAX: Final = 1 << 43
"""Versions up to this are plain times: in seconds, or from release 0.2.0 in milliseconds."""


def decided_version(last: int, unix_s: float) -> int:
    """Return the version for `murmura experts --withdraw` or `--publish`."""
    last_s = max(last, _UNDECIDED_MAX) >> _AGE_BITS
    return max(int(unix_s), last_s + 1) << _AGE_BITS


def automatic_version(last: int, unix_s: float) -> int:
    """Return the version for the result of training."""
    decided_s = last >> _AGE_BITS if last > _UNDECIDED_MAX else 0
    return max(last + 1, (decided_s << _AGE_BITS) + int(unix_s) - decided_s)
