"""Everything is sent, and no message is larger than peers and transport take."""

from __future__ import annotations

import random

from hypothesis import given
from hypothesis import strategies as st

from murmura.node.machine.dht.process.batches import as_many_as_fit, batches

SIZES = st.lists(st.integers(1, 50), max_size=60)


@given(sizes=SIZES, count_max=st.integers(1, 10), bytes_max=st.integers(1, 100))
def test_batches_are_in_order_whole_and_small(
    sizes: list[int], count_max: int, bytes_max: int
) -> None:
    runs = list(batches(sizes, count_max=count_max, bytes_max=bytes_max))
    assert [index for run in runs for index in run] == list(range(len(sizes)))
    for run in runs:
        assert 1 <= len(run) <= count_max
        assert len(run) == 1 or sum(sizes[index] for index in run) <= bytes_max


@given(sizes=SIZES, bytes_max=st.integers(0, 3000), seed=st.integers())
def test_what_fits_is_answered_whole_and_of_the_rest_a_part(
    sizes: list[int], bytes_max: int, seed: int
) -> None:
    items = list(range(len(sizes)))
    chosen = as_many_as_fit(items, sizes, bytes_max=bytes_max, rng=random.Random(seed))
    assert len(set(chosen)) == len(chosen)
    assert sum(sizes[item] for item in chosen) <= bytes_max
    assert sum(sizes) > bytes_max or list(chosen) == items


def test_nobody_is_left_out_for_good() -> None:
    rng = random.Random(1)
    seen: set[int] = set()
    for _ in range(30):
        seen |= set(as_many_as_fit(range(100), [10] * 100, bytes_max=300, rng=rng))
    assert len(seen) == 100
