"""Whether numbers are any: looked at for all that peers send and all that is counted, so in one pass and without a copy."""

from __future__ import annotations

import torch
from torch import Tensor

from murmura.swarm.hosting.errors import NonFiniteError


def is_finite(values: Tensor) -> bool:
    """Tell whether no value is infinite or NaN.

    One pass: such a value makes the sum so. A sum of finite numbers that overflows is looked at more closely.
    """
    return bool(torch.isfinite(values.sum())) or bool(torch.isfinite(values).all())


def largest(vector: Tensor) -> float:
    """Return the largest absolute value, or NaN. The infinity norm takes twelve times as long."""
    if not vector.numel():
        return 0.0
    low, high = torch.aminmax(vector)
    return max(-float(low), float(high))


def require_finite(*tensors: Tensor) -> None:
    """Raise NonFiniteError when one of them is not finite."""
    if not all(map(is_finite, tensors)):
        raise NonFiniteError("the result is not finite")
