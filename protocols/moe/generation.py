"""Generation numbers, which order the successive hosts of an expert.

The high bits count host changes and the new host picks the low bits at random. So the generation
grows with every change and is never reused, even by hosts that do not know of each other.
"""

from __future__ import annotations

import random
from typing import Final

_DRAWN_BITS: Final = 32
"""With 20 bits, two creators of an expert collide once in a million: one simulated run in thousands."""
CHANGES_MAX: Final = (1 << 20) - 1
"""A higher count of host changes is fabricated. At the limit, hosts only resample the low bits."""


def next_generation(generation: int, rng: random.Random, *, taken_back: bool = False) -> int:
    """Return the generation for an expert's next host. Pass 0 if it never had one.

    Args:
      taken_back: that generation's own host is returning. It ranks below another successor of the
        same generation, which has kept training without its knowledge.
    """
    count = min(changes(generation) + 1, CHANGES_MAX)
    first = 0 if taken_back else 1 << (_DRAWN_BITS - 1)
    return count << _DRAWN_BITS | first | rng.getrandbits(_DRAWN_BITS - 1)


def changes(generation: int) -> int:
    """Return the number of host changes, including the first host; 0 for a hand-picked generation."""
    return generation >> _DRAWN_BITS


def plausible(generation: int) -> bool:
    """Return whether an expert can ever reach this generation."""
    return changes(generation) <= CHANGES_MAX
