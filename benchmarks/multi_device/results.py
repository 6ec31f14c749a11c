"""Comparisons that the measurements of scripts and daemons share."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Self, TypeAlias

import torch
from torch import Tensor

Parameters: TypeAlias = Mapping[str, Tensor]


def difference(one: Parameters, other: Parameters) -> float:
    if one.keys() != other.keys():
        raise ValueError("the models have different tensors")
    return float(torch.stack([(one[name] - other[name]).abs().max() for name in one]).max())


def sent_bytes(status: Mapping[str, Any]) -> int:
    return int(status["network"]["sent_bytes"])


@dataclass(frozen=True, slots=True)
class Together:
    """The result of a run of peers with one, two and three ranks."""

    exports_differing: int
    upload_ratio: float

    @classmethod
    def of(cls, models: Sequence[Parameters], one_bytes: int, two_bytes: int) -> Self:
        differing = sum(difference(models[0], model) != 0 for model in models)
        return cls(differing, round(two_bytes / one_bytes, 4))
