"""Deterministic partitioning of labelled samples, so that every peer computes the same split.

Uses Python's RNG, whose streams are stable across machines and versions. numpy does not promise that.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Literal, TypeAlias

from murmura.swarm.inputs.data.errors import DataError

Kind: TypeAlias = Literal["iid", "dirichlet"]


def held_out_split(count: int, *, held_out: float, seed: int) -> tuple[list[int], list[int]]:
    """Split samples 0 to count - 1 into non-empty training and validation sets.

    Raises DataError if there are fewer than two.
    """
    if count < 2:
        raise DataError(f"training and validation need at least two samples; there are {count}")
    order = list(range(count))
    random.Random(f"murmura held out:{seed}").shuffle(order)
    cut = min(max(1, round(count * held_out)), count - 1)
    return sorted(order[cut:]), sorted(order[:cut])


def partition(
    labels: Sequence[int], *, kind: Kind, partitions: int, seed: int, alpha: float = 0.5
) -> list[list[int]]:
    """Return each partition's sample indices. Each index occurs once; sizes differ by at most one.

    With `dirichlet`, each partition samples a label mixture from Dirichlet(alpha), and takes samples
    from it while they last (Hsu, Qi, Brown 2019, arXiv:1909.06335). Equal sizes avoid empty parts.

    Args:
      labels: The label of each sample.
    Raises:
      DataError: There are fewer samples than partitions.
    """
    if len(labels) < partitions:
        raise DataError(
            f"{len(labels)} samples cannot be split into {partitions} non-empty partitions; "
            "choose a smaller data.partitions"
        )
    rng = random.Random(f"murmura partitions:{seed}:{partitions}")
    order = list(range(len(labels)))
    rng.shuffle(order)
    sizes = [len(labels) // partitions] * partitions
    for extra in range(len(labels) % partitions):
        sizes[extra] += 1
    if kind == "dirichlet":
        return _dirichlet(labels, order, sizes, alpha, rng)
    parts = []
    start = 0
    for size in sizes:
        parts.append(sorted(order[start : start + size]))
        start += size
    return parts


def _dirichlet(
    labels: Sequence[int],
    order: Sequence[int],
    sizes: Sequence[int],
    alpha: float,
    rng: random.Random,
) -> list[list[int]]:
    pools: dict[int, list[int]] = {label: [] for label in sorted(set(labels))}
    for index in order:
        pools[labels[index]].append(index)
    classes = list(pools)
    # The prior is how often each label occurs, as in the paper. A gamma draw can be 0 when alpha is tiny.
    weights = [alpha * len(classes) * len(pools[label]) / len(labels) for label in classes]
    parts = []
    for size in sizes:
        mixture = [rng.gammavariate(weight, 1.0) + 1e-300 for weight in weights]
        part = []
        for _ in range(size):
            left = [
                share if pools[label] else 0.0
                for share, label in zip(mixture, classes, strict=True)
            ]
            label = rng.choices(classes, left)[0] if sum(left) > 0 else _any_left(pools)
            part.append(pools[label].pop())
        parts.append(sorted(part))
    return parts


def _any_left(pools: dict[int, list[int]]) -> int:
    return max(pools, key=lambda label: len(pools[label]))
