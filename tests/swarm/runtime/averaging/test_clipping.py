"""The clipped mean: the mean among the honest, and never far from them with fewer than half liars."""

from __future__ import annotations

import math

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import Tensor

from murmura.swarm.runtime.averaging.clipping import clipped_mean


def clipped(vectors: list[Tensor], weights: list[float] | None = None) -> Tensor:
    return clipped_mean_of(vectors, weights or [1.0] * len(vectors))


def clipped_mean_of(vectors: list[Tensor], weights: list[float]) -> Tensor:
    out = torch.empty_like(vectors[0])
    clipped_mean(vectors, weights, out)
    return out


def honest_of(seed: int, count: int, size: int = 300) -> list[Tensor]:
    """What peers that trained on different samples come to: something in common, and noise."""
    generator = torch.Generator().manual_seed(seed)
    common = torch.randn(size, generator=generator)
    return [common + 0.5 * torch.randn(size, generator=generator) for _ in range(count)]


@given(seed=st.integers(0, 999), count=st.integers(1, 16))
@settings(max_examples=30, deadline=None)
def test_among_honest_peers_it_is_the_mean(seed: int, count: int) -> None:
    vectors = honest_of(seed, count)
    assert torch.allclose(clipped(vectors), torch.stack(vectors).mean(0), atol=1e-5)


LIES = {
    "the other way, a thousand times": lambda mean, index: -1000 * mean,
    "a direction of their own": lambda mean, index: 1e6 * torch.ones_like(mean),
    "larger than squares of float32": lambda mean, index: torch.full_like(mean, 1e30),
    "far apart": lambda mean, index: mean * (-50.0) ** index,
    "a little, all the same": lambda mean, index: mean - 0.4,
}


@pytest.mark.parametrize("lie", LIES)
@given(seed=st.integers(0, 999), count=st.integers(3, 16), share=st.floats(0.1, 0.999))
@settings(max_examples=15, deadline=None)
def test_fewer_than_half_move_it_no_farther_than_honest_peers_are_apart(
    lie: str, seed: int, count: int, share: float
) -> None:
    liars = max(1, int(share * (count - 1) // 2))
    honest = honest_of(seed, count - liars)
    mean = torch.stack(honest).mean(0)
    found = clipped([*(LIES[lie](mean, index + 1) for index in range(liars)), *honest])
    apart = max(float((one - other).norm()) for one in honest for other in honest)
    from_mean = max(float((one - mean).norm()) for one in honest)
    # Each liar pulls with tau at most, and tau is within `apart`. The honest pull back in full, or, so far away that they are
    # clipped as well, with the share of tau that points to their mean; what they differ in is nearly at right angles to that.
    others = count - liars
    clipped_too = from_mean * liars / math.sqrt(others**2 - liars**2)
    assert float((found - mean).norm()) <= max(apart * liars / others, clipped_too) + 2e-3


def test_nobody_counts_more_because_it_says_so() -> None:
    honest = honest_of(1, 4)
    liar = honest[0] + 0.1
    assert torch.allclose(
        clipped([liar, *honest], [1e12, 1.0, 1.0, 1.0, 1.0]), clipped([liar, *honest]), atol=1e-5
    )


def test_who_has_trained_less_counts_less() -> None:
    one, other, third = honest_of(2, 3)
    expected = (one + other + 0.5 * third) / 2.5
    assert torch.allclose(clipped([one, other, third], [1.0, 1.0, 0.5]), expected, atol=1e-5)


def test_equal_vectors_stay_what_they_are() -> None:
    assert torch.equal(clipped([torch.ones(7)] * 4), torch.ones(7))
