"""Merge experts by averaging their factors, which is sound because all start from the same ones."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence
from typing import Final

from murmura.swarm.results.expert_library.expert import BASE, Expert

_SHARES: Final = (0.5, 0.25)
_NAME_MAX: Final = 120


def merge(one: Expert, other: Expert, share: float) -> Expert:
    """Return the weighted mean of two experts, in which `other` has this share."""
    return Expert(
        f"{one.name}+{other.name}"[:_NAME_MAX],
        {name: tensor.lerp(other.adapters[name], share) for name, tensor in one.adapters.items()},
        one.key + other.key,
        (*one.authors, *other.authors),
        max(one.steps, other.steps),
    )


def merge_nearest(experts: Sequence[Expert], count: int) -> list[Expert]:
    """Merge the two experts with the nearest keys until `count` are left (cf. arXiv:2312.09877)."""
    left = list(experts)
    while len(left) > count:
        one, other = min(
            itertools.combinations(left, 2),
            key=lambda pair: float(pair[0].key.mean.dist(pair[1].key.mean)),
        )
        left.remove(other)
        left[left.index(one)] = merge(one, other, other.key.prompts / (one.key + other.key).prompts)
    return left


def merge_helpful(experts: Sequence[Expert], loss: Callable[[Expert], float]) -> Expert:
    """Start from the best expert, and add each other one only if that lowers the loss.

    As in SCooL (arXiv:2306.09595) and FED-PUB (arXiv:2206.10206), a member weights the others by
    their use to it. Returns the base model if no expert beats it.
    """
    best = BASE
    lowest = loss(BASE)
    losses = {expert: loss(expert) for expert in experts}
    for expert in sorted((e for e in experts if losses[e] < lowest), key=losses.__getitem__):
        if best is BASE:
            best = expert
            lowest = losses[expert]
            continue
        for candidate in [merge(best, expert, share) for share in _SHARES]:
            if (found := loss(candidate)) < lowest:
                best = candidate
                lowest = found
    return best
