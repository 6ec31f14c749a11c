"""The floating-point type of exported weights."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from murmura.swarm.data.errors import DataError
from murmura.swarm.hosting.finite import largest

_DTYPES: Final = {"F32": "float32", "BF16": "bfloat16", "F16": "float16"}


def stored_dtype(files: Iterable[Path]) -> str:
    """Return the type of most values in these files, or float32. Raises DataError."""
    counts = Counter({"F32": 0})
    for path in files:
        try:
            with safe_open(path, framework="pt", backend="pread") as file:
                for tensor in map(file.get_slice, file.keys()):
                    counts[tensor.get_dtype()] += math.prod(tensor.get_shape())
        except SafetensorError as error:
            raise DataError(f"the weights in {path} cannot be read: {error}") from error
    return _DTYPES.get(counts.most_common(1)[0][0], "float32")


def check_dtype(dtype: str) -> None:
    """Raises DataError."""
    if dtype not in _DTYPES.values():
        raise DataError(f"the dtype must be one of {', '.join(_DTYPES.values())}")


def converted(tensor: Tensor, dtype: str) -> Tensor:
    """Round a tensor to a type. Raises DataError if its values do not fit."""
    tensor = tensor.detach()
    result = tensor.to(getattr(torch, dtype))
    if math.isinf(largest(result)) and not math.isinf(largest(tensor)):
        raise DataError(f"the weights overflow {dtype}: use `murmura export PATH --dtype float32`")
    return result
