"""Gives a data loader a peer-specific order, so that copies of a script train on different batches."""

from __future__ import annotations

from typing import Any, Final

import torch

_SEED_ATTRIBUTES: Final = ("initial_seed", "seed")
"""Used by Accelerate's sampler and by `DistributedSampler`, which reseed themselves every epoch."""


def reseed(loader: Any, seed: int) -> bool:
    """Seed the sampler of a `DataLoader` in place.

    Returns:
      Whether the loader has a random sampler. Sequential and streaming loaders do not.
    """
    sampler = _innermost_sampler(loader)
    if getattr(sampler, "num_replicas", 1) > 1:
        return True  # already sharded, and the shards are disjoint only with one seed
    names = [name for name in _SEED_ATTRIBUTES if isinstance(getattr(sampler, name, None), int)]
    has_generator = hasattr(sampler, "generator")
    if not (names or has_generator) or not getattr(sampler, "shuffle", True):
        return False
    for name in names:
        setattr(sampler, name, seed)
    if has_generator:
        device = getattr(sampler.generator, "device", "cpu")
        sampler.generator = torch.Generator(device).manual_seed(seed)
    return True


def _innermost_sampler(source: Any) -> Any:
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(source, name, None)) is not None:
            return _innermost_sampler(inner)
    return source
