"""How many microbatches a trainer works on at once."""

from __future__ import annotations

import pytest

from murmura.protocols.pipeline.routing.window import MOST, Window


def settle(way_s: float, slowest_s: float, *, first: int = 4) -> int:
    """Return the size that a window comes to, when the way takes so long and the slowest stage lets one through at a time."""
    window = Window(first)
    window.took(way_s)  # a step begins with empty stages
    for _ in range(250):
        window.took(max(way_s, window.size * slowest_s))
    return window.size


@pytest.mark.parametrize(
    ("way_s", "slowest_s", "least", "most"),
    [(1.0, 1.0, 1, 3), (1.0, 0.25, 5, 7), (2.0, 0.25, 9, 11), (100.0, 0.25, 20, MOST)],
)
def test_it_fills_the_way_and_has_little_wait(
    way_s: float, slowest_s: float, least: int, most: int
) -> None:
    for first in (1, 4, 12):
        assert least <= settle(way_s, slowest_s, first=first) <= most


def test_one_is_always_under_way() -> None:
    window = Window(2)
    window.took(0.001)
    for _ in range(100):
        window.took(1000.0)
    assert window.size == 1


def test_nothing_is_learned_from_what_others_had_begun() -> None:
    window = Window(4)
    for _ in range(100):
        window.took(float("-inf"))
    assert window.size == 4


@pytest.mark.parametrize(
    ("way_s", "share", "size"), [(1, 8, 8), (1, 500, 12), (1, 2, 4), (60, 8, 4)]
)
def test_short_microbatches_start_together(way_s: float, share: int, size: int) -> None:
    window = Window(4)
    window.took(way_s)
    assert window.size_for(share) == size
