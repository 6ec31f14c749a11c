"""Which losses show that a model has become worse than it was before training.

The limits do not follow recent losses. They are therefore the same after a restart, and easy batches
do not make the next hard one look like a fault.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass, replace
from typing import Final

BYTE_LOSS: Final = math.log(256)
_HIGH_FACTOR: Final = 2.0
HIGH_MARGIN: Final = 3.0
"""In nats. Batches differ by this much even if the mean loss is close to zero."""
_RUINED_FACTOR: Final = 10.0
"""From a smaller rise, training often recovers as the learning rate decays."""
_ASSUMED_SHARE: Final = 0.25
"""One batch may be unusually easy, so it lowers an assumed initial loss only to this share."""
_ROUNDING: Final = 5e-6


@dataclass(frozen=True, slots=True)
class Margin:
    """How much a loss may rise."""

    nats: float
    share: float

    def is_exceeded(self, before: float, after: float) -> bool:
        return math.isfinite(before) and not after <= before * (1 + self.share) + self.nats


class Level(enum.IntEnum):
    NORMAL = 0
    HIGH = 1
    RUINED = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class LossLimits:
    initial: float = BYTE_LOSS
    """The loss before training."""
    is_assumed: bool = False
    """`initial` is that of an untrained model, because this node has not measured it."""
    uniform: float | None = None
    """The loss of predicting every token equally. Huge weights cause it, by saturating the norms."""

    @property
    def high(self) -> float:
        """Worse than uniform predictions is enough, because a frozen head bounds the loss."""
        doubled = _HIGH_FACTOR * self.initial + HIGH_MARGIN
        return min(doubled, max(self.initial + HIGH_MARGIN, self.uniform or doubled))

    @property
    def ruined(self) -> float:
        return _RUINED_FACTOR * (_HIGH_FACTOR * self.initial + HIGH_MARGIN)

    def with_first(self, loss: float) -> LossLimits:
        """Take into account the initial model's loss on a training batch."""
        least = self.initial * _ASSUMED_SHARE if self.is_assumed else self.initial
        return replace(self, initial=max(least, loss))

    def is_collapsed(self, loss: float) -> bool:
        return self.uniform is not None and math.isclose(loss, self.uniform, rel_tol=_ROUNDING)

    def level(self, loss: float) -> Level:
        if not math.isfinite(loss) or loss > self.ruined or self.is_collapsed(loss):
            return Level.RUINED
        return Level.HIGH if loss > self.high else Level.NORMAL
