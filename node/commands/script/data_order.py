"""Gives a data loader a peer-specific order, so that copies of a script train on different batches."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import torch

_SEED_ATTRIBUTES: Final = ("initial_seed", "seed")
"""Used by Accelerate's sampler and by `DistributedSampler`, which reseed themselves every epoch."""
_SHARD_ATTRIBUTES: Final = ("num_replicas", "num_processes")
"""The same two divide one order among the ranks, which must therefore have one seed."""
_RANK_STRIDE: Final = 1 << 20
"""Samplers add the epoch to their seed."""
_SEEDS: Final = 1 << 31


def reseed(loader: Any, seed: int, rank: int = 0, ranks: int = 1) -> bool:
    """Seed the sampler of a `DataLoader` in place. A seed of 0 keeps its order, on rank 0.

    Args:
      rank: This process's place among the `ranks` that are one peer.

    Returns:
      Whether the loader has a random sampler. Sequential and streaming loaders do not.
    """
    *_, sampler = layers = list(_layers(loader))
    shards = max(getattr(layer, name, 1) for layer in layers for name in _SHARD_ATTRIBUTES)
    if getattr(sampler, "num_replicas", 1) > ranks:
        return True  # sharded among several peers, and the shards are disjoint only with one seed
    if shards == 1:
        seed = (seed + rank * _RANK_STRIDE) % _SEEDS
    if not seed:
        return True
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


def _layers(source: Any) -> Iterator[Any]:
    """Yield a loader, and the samplers within it from the outside in."""
    yield source
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(source, name, None)) is not None:
            yield from _layers(inner)
            return
