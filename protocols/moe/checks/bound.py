"""Bounds the gradient that a host returns by the one that it was sent.

A layer whose outputs are `a` times as long as its inputs has a Jacobian with a Frobenius norm of about
`a * sqrt(width)`, which limits how much it can lengthen a gradient. This is an estimate, so a longer
gradient is dropped and leads to an audit, but is no evidence.
"""

from __future__ import annotations

import math
from typing import Final

_MARGIN: Final = 8.0
"""A gated expert is quadratic, and some experts of a layer are stronger than others."""
_DECAY: Final = 0.99
"""Per call, so that a strong expert is remembered until its backward pass."""


class GradientBound:
    def __init__(self, width: int) -> None:
        self._factor = _MARGIN * math.sqrt(width)
        self._gains: dict[str, float] = {}

    def note_output(self, layer: str, *, x_norm: float, y_norm: float) -> None:
        if x_norm > 0 and 0 < (gain := y_norm / x_norm) < math.inf:
            self._gains[layer] = max(gain, _DECAY * self._gains.get(layer, 0.0))

    def admits(self, layer: str, *, sent_norm: float, returned_norm: float) -> bool:
        return returned_norm <= self._factor * self._gains.get(layer, 1.0) * sent_norm
