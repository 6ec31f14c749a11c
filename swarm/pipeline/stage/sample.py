"""A few elements of a stage's gradient. They are all that an audit sees of the first stage's backward pass."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import torch
from torch import Tensor

_SAMPLED_ELEMENTS: Final = 32


def sample_of(gradient: Tensor) -> Tensor:
    """Return a view of a few evenly spaced elements of one parameter's gradient."""
    return gradient.reshape(-1)[:: gradient.numel() // _SAMPLED_ELEMENTS + 1]


def joined_sample(samples: Mapping[str, Tensor]) -> Tensor:
    """Join the samples of a stage's parameters, by name, into one vector on the host."""
    return torch.cat([samples[name] for name in sorted(samples)]).to("cpu", torch.float32)
