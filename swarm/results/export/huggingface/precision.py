"""The floating-point type of exported weights."""

from __future__ import annotations

import math
from collections.abc import Iterable
from pathlib import Path

import torch
from torch import Tensor

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.huggingface.stored import StoredTensors
from murmura.swarm.inputs.model_files.formats import FLOATS
from murmura.swarm.runtime.hosting.finite import largest


def stored_dtype(files: Iterable[Path]) -> str:
    """Return the type of most values in these files once they are widened, or float32. Raises DataError."""
    return StoredTensors(list(files)).main_dtype()


def check_dtype(dtype: str) -> None:
    """Raises DataError."""
    if dtype not in FLOATS.values():
        raise DataError(f"the dtype must be one of {', '.join(FLOATS.values())}")


def converted(tensor: Tensor, dtype: str) -> Tensor:
    """Round a tensor to a type. Raises DataError if its values do not fit."""
    tensor = tensor.detach()
    result = tensor.to(getattr(torch, dtype))
    if math.isinf(largest(result)) and not math.isinf(largest(tensor)):
        raise DataError(f"the weights overflow {dtype}: use `murmura export PATH --dtype float32`")
    return result
