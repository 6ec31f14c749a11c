"""Initial weights that depend only on the run's seed and the parameter's name.

Peers build their stages independently and must start bit-identical, so nothing depends on construction
order, the stage split or the global RNG. Values are scaled integers, because normal samples use
logarithms and cosines, whose last bit differs between CPUs.
"""

from __future__ import annotations

import hashlib
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import torch
from torch import Tensor

_STEPS: Final = 1 << 23
"""Distinct values on each side of zero: what a float32 can hold exactly."""
_RNG_STATE: Final = threading.Lock()
"""torch can yield the GIL while it holds its generator's mutex, and waits for that mutex with the GIL."""


@contextmanager
def forked_rng(seed: int | None = None) -> Iterator[None]:
    """Like `torch.random.fork_rng` for the CPU, which can deadlock if two threads call it."""
    with _RNG_STATE:
        state = torch.get_rng_state()
        if seed is not None:
            torch.default_generator.manual_seed(seed)  # `torch.manual_seed` reseeds GPUs too
    try:
        yield
    finally:
        with _RNG_STATE:
            torch.set_rng_state(state)


@torch.no_grad()
def fill_uniform(parameter: Tensor, *, name: str, deviation: float, seed: int) -> None:
    """Fill in place, uniformly around zero with the given standard deviation.

    Args:
      name: the parameter's name in the whole model, such as `layers.2.mlp.up.weight`.
    """
    digest = hashlib.sha256(f"murmura initial weights:{seed}:{name}".encode()).digest()
    generator = torch.Generator().manual_seed(int.from_bytes(digest[:8], "little") >> 1)
    integers = torch.randint(-_STEPS, _STEPS + 1, parameter.shape, generator=generator)
    # Always rounded to float32, so that runs in both precisions start from the same values.
    scale = math.sqrt(3.0) * deviation / _STEPS
    parameter.copy_((integers.to(torch.float64) * scale).to(torch.float32))
