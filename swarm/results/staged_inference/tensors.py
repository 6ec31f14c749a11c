"""Check the tensors of generation calls. They are small and need no torch, so the event loop may."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.swarm.runtime.calls import WireTensor

_EXPONENT: Final = 0x7F80


def check_untrusted(
    tensors: Sequence[WireTensor], expected: tuple[TensorSpec, ...], vocabulary: int
) -> None:
    """Raises RemoteProtocolError only."""
    if tuple(tensor.spec for tensor in tensors) != expected:
        raise RemoteProtocolError(f"the tensors must be {expected}")
    for tensor in tensors:
        if tensor.spec.dtype == "int32":
            if np.frombuffer(tensor.data, np.uint32).max() >= vocabulary:
                raise RemoteProtocolError("a token is outside the model's vocabulary")
        elif not _is_finite(tensor):
            raise RemoteProtocolError("a tensor has values that are not finite")


def _is_finite(tensor: WireTensor) -> bool:
    if tensor.spec.dtype == "bfloat16":  # which numpy lacks
        return bool((np.frombuffer(tensor.data, np.uint16) & _EXPONENT).max() < _EXPONENT)
    return bool(np.isfinite(np.frombuffer(tensor.data, tensor.spec.dtype)).all())
