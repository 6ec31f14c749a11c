"""Divides a model into fragments and schedules their rounds, identically on all peers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal


def cut(
    tensors: Sequence[tuple[str, int]], *, count: int, order: Literal["strided", "sequential"]
) -> tuple[tuple[str, ...], ...]:
    """Assign a model's layers to at most `count` non-empty fragments.

    Args:
      tensors: name and size of each, in the order of the network.
    """
    layers: dict[str, list[tuple[str, int]]] = {}
    for name, size in tensors:
        layers.setdefault(_layer_of(name), []).append((name, size))
    sizes = {layer: sum(size for _, size in members) for layer, members in layers.items()}
    dealt = _sequential(sizes, count) if order == "sequential" else _strided(sizes, count)
    return tuple(
        tuple(name for layer in fragment for name, _ in layers[layer])
        for fragment in dealt
        if fragment
    )


def _layer_of(name: str) -> str:
    """Return `layers.3` of `layers.3.mlp.up.weight`, and `head` of `head.weight`."""
    steps = name.split(".")
    numbers = [place for place, step in enumerate(steps) if step.isdigit()]
    return ".".join(steps[: numbers[0] + 1] if numbers else steps[:-1] or steps)


def _sequential(sizes: dict[str, int], count: int) -> list[list[str]]:
    """Split between consecutive layers into fragments of similar size."""
    fragments: list[list[str]] = [[] for _ in range(count)]
    whole = sum(sizes.values())
    start = 0
    for layer, size in sizes.items():
        middle = start + size / 2
        fragments[min(count - 1, int(middle * count / whole))].append(layer)
        start += size
    return fragments


def _strided(sizes: dict[str, int], count: int) -> list[list[str]]:
    """Assign numbered layers round-robin, and the others, largest first, to the smallest fragment."""
    fragments: list[list[str]] = [[] for _ in range(count)]
    numbered = [layer for layer in sizes if layer.rpartition(".")[2].isdigit()]
    for place, layer in enumerate(numbered):
        fragments[place % count].append(layer)
    for layer in sorted(set(sizes) - set(numbered), key=lambda layer: (-sizes[layer], layer)):
        smallest = min(range(count), key=lambda i: sum(sizes[known] for known in fragments[i]))
        fragments[smallest].append(layer)
    return fragments


@dataclass(frozen=True, slots=True)
class Schedule:
    """When fragments are averaged. Steps count from 1: the first round follows step `offset(0)`.

    Args:
      steps: the run's length. Every fragment is also averaged after the last step.
    """

    fragments: int
    local_steps: int
    steps: int

    def offset(self, fragment: int) -> int:
        """Return the step of a fragment's first round. Offsets are spread evenly over
        `local_steps`.
        """
        return self.local_steps * (fragment + 1) // self.fragments

    def due(self, step: int) -> tuple[int, ...]:
        """Return the fragments that are averaged after this step."""
        if step == self.steps:
            return tuple(range(self.fragments))
        return tuple(p for p in range(self.fragments) if self._is_due(p, step))

    def next_due(self, fragment: int, after: int) -> int:
        """Return the step of a fragment's first round after `after`, at most the run's last step."""
        offset = self.offset(fragment)
        rounds = max(0, (after - offset) // self.local_steps + 1)
        return min(self.steps, offset + rounds * self.local_steps)

    def _is_due(self, fragment: int, step: int) -> bool:
        passed = step - self.offset(fragment)
        return passed >= 0 and passed % self.local_steps == 0
