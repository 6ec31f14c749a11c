"""Single-pass, copy-free finiteness checks, applied to all received and accumulated tensors."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.flat import SPAN_ELEMENTS

_GPU_SPAN_ELEMENTS: Final = 1 << 28
"""A GPU sums in a tree, which stays accurate, and each call has a fixed cost."""


def is_finite(values: Tensor) -> bool:
    """Return whether no value is infinite or NaN.

    Checks the sum in one pass, and inspects further only if that is not finite (it may overflow).
    """
    return bool(torch.isfinite(values.sum())) or bool(torch.isfinite(values).all())


def largest(vector: Tensor) -> float:
    """Return the largest absolute value, or NaN. The infinity norm takes twelve times as long."""
    if not vector.numel():
        return 0.0
    low, high = torch.stack(torch.aminmax(vector)).tolist()
    return float(max(-low, high))


def largest_of(tensors: Iterable[Tensor]) -> float:
    """Like `largest` for several tensors, with one wait for the device."""
    ends = [end for tensor in tensors if tensor.numel() for end in torch.aminmax(tensor)]
    return float(torch.stack(ends).abs().max()) if ends else 0.0


def norm(vector: Tensor) -> float:
    """Return the Euclidean norm. A single float32 sum would be 7 % too low at 400M elements."""
    size = SPAN_ELEMENTS if vector.is_cpu else _GPU_SPAN_ELEMENTS
    spans = vector.reshape(-1).split(size)  # type: ignore[no-untyped-call]
    return math.hypot(*torch.stack([torch.linalg.vector_norm(span) for span in spans]).tolist())


def require_finite(*tensors: Tensor) -> None:
    """Raise NonFiniteError if any of the tensors is not finite."""
    if not all(map(is_finite, tensors)):
        raise NonFiniteError("the result is not finite")
