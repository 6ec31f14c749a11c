"""Terms: how often a run has resumed from checkpoints, and in which history. Records store the term as `epoch`.

    bits 50 ... 62   the number of terms that operators have forced without a majority
         20 ... 49   a nonce of the last forced term, which distinguishes independent operators
          0 ... 19   the number of terms that members have agreed on since then

A run that was never forced has the terms 0, 1, 2 and so on. Within one history, a later term is always larger.
"""

from __future__ import annotations

import random
from typing import Final

_AGREED_BITS: Final = 20
_NONCE_BITS: Final = 30
_WORDS_MAX: Final = (1 << 13) - 1
_AGREED_AHEAD_MAX: Final = 1024
_WORDS_AHEAD_MAX: Final = 64
"""Each term follows the loss of all members, or of a majority if it is forced, so no node misses this many."""


def begun_alone(term: int, rng: random.Random) -> int:
    """Return a forced term after this one, which starts a separate history."""
    words = min((term >> (_AGREED_BITS + _NONCE_BITS)) + 1, _WORDS_MAX)
    return (words << _NONCE_BITS | rng.getrandbits(_NONCE_BITS)) << _AGREED_BITS


def is_too_far(term: int, known: int) -> bool:
    """Return whether a term is implausibly far ahead of `known`, as one forged to exhaust the term numbers would be."""
    agreed = (1 << _AGREED_BITS) - 1
    words = _AGREED_BITS + _NONCE_BITS
    return (term & agreed) > (known & agreed) + _AGREED_AHEAD_MAX or (term >> words) > (
        known >> words
    ) + _WORDS_AHEAD_MAX


def history_of(term: int) -> int:
    """Return the history of a term; 0 if no term was ever forced."""
    return term >> _AGREED_BITS


def shown(term: int) -> str:
    """Format a term for display: `2`, or `2 of history 1-03f1c2aa`."""
    history, agreed = divmod(term, 1 << _AGREED_BITS)
    words, nonce = divmod(history, 1 << _NONCE_BITS)
    return f"{agreed} of history {words}-{nonce:08x}" if history else str(agreed)
