"""Chooses which received gradients a replica must recompute before it accepts them.

Nothing is clipped: an honest spike passes once it is reproduced, so the run still equals one process.
"""

from __future__ import annotations

import math
import random
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low
from typing import Final

from murmura.protocols.ids import PeerID

_BOUND: Final = 10.0
"""The bound on a gradient's norm per microbatch, in units of this replica's usual norm."""
_HISTORY: Final = 15
_UNUSUAL_RATIO: Final = 3.0
_UNUSUAL_COSINE: Final = -0.3
_PAUSE_STEPS: Final = 16
_PAUSE_STEPS_MAX: Final = 512
"""After a false alarm, unusual gradients within the bound are ignored for a pause that doubles."""
_TIME_SHARE: Final = 0.02
"""The fraction of the run's time spent on random checks. Recomputing one replica's gradient takes about one step."""
_CHECKED_MAX: Final = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Observed:
    """A part of a gradient that a peer sent, compared with the same part of the local gradient."""

    peer: PeerID
    is_sum: bool
    microbatches: int
    norm: float
    own_norm: float
    cosine: float


class Screening:
    """One replica's expectations of its stage's gradients.

    Args:
      rng: Must be unpredictable for other peers.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self._units: deque[float] = deque(maxlen=_HISTORY)
        self._unit = 0.0
        self._counted = 0
        self._step = 0
        self._paused_until = 0
        self._pause = _PAUSE_STEPS

    def begin(self, step: int, own_norm: float, counted: int) -> None:
        """Start screening an all-reduce to which this replica contributes `counted` microbatches."""
        self._step = step
        self._counted = counted
        self._unit = own_norm / math.sqrt(counted) if counted else 0.0

    def excessive(self, parts: Sequence[Observed], *, lenient: bool = False) -> list[Observed]:
        """Return the parts that must not be applied unless they are reproduced.

        Args:
          lenient: Raise the bound if the local gradient has grown in this step.
        """
        usual = median_low(self._units or [self._unit])
        unit = (max(usual, self._unit) if lenient else usual) or math.inf
        return [part for part in parts if not part.norm < _BOUND * unit * part.microbatches]

    def to_recompute(
        self, parts: Sequence[Observed], *, members: int, is_retry: bool
    ) -> list[PeerID]:
        """Choose the contributors to check in this step; usually none.

        Args:
          is_retry: The stage had to compute this step again.
        """
        contributors = [part.peer for part in parts if not part.is_sum]
        suspects = self.excessive(parts)
        if not suspects and (is_retry or self._step >= self._paused_until):
            suspects = [part for part in parts if self._is_unusual(part)]
        cost = members * min(len(contributors), _CHECKED_MAX)
        if not (suspects or is_retry or self._rng.random() * cost < _TIME_SHARE):
            return []
        if any(part.is_sum for part in self.excessive(parts)):
            return contributors  # a sum can only be checked against all of them
        named = [part.peer for part in suspects if not part.is_sum]
        others = [peer for peer in contributors if peer not in named]
        self._rng.shuffle(others)
        return (named + others)[: max(_CHECKED_MAX, len(self.excessive(parts)))]

    def accepted(self, parts: Sequence[Observed], *, recomputed: bool) -> None:
        """Update the expectations after an all-reduce that passed."""
        if self.excessive(parts) and self._unit:
            self._units.clear()  # the scale has really changed
        if self._unit:
            self._units.append(self._unit)
        if recomputed and any(map(self._is_unusual, parts)):
            self._paused_until = self._step + self._pause
            self._pause = min(2 * self._pause, _PAUSE_STEPS_MAX)

    def _is_unusual(self, part: Observed) -> bool:
        if not part.own_norm:
            return False
        # Norms grow with the count if gradients are parallel, and with its root if they are noise.
        ratio = part.microbatches / self._counted
        low, high = sorted((ratio, math.sqrt(ratio)))
        fits = low / _UNUSUAL_RATIO <= part.norm / part.own_norm <= high * _UNUSUAL_RATIO
        return not fits or part.cosine < _UNUSUAL_COSINE
