"""The order of a sharded corpus, and what a node prepares for it."""

import hashlib

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.lookahead import downloads, expected_blocks
from murmura.swarm.inputs.data.shards.order import Order
from testkit.swarm.data.shards.corpora import listed, spec

CONTEXT = 1 << 14
"""Four rows per block."""


def order_of(rows, *, seed=0, **keys):
    shards = listed(count * CONTEXT for count in rows)
    return Order(shards, spec(**{"held_out_sequences": 5} | keys), context=CONTEXT, seed=seed)


def row_at(order, position):
    block, row = order.locate(position)
    return block.shard, block.first + row


@settings(max_examples=25)
@given(
    st.lists(st.integers(1, 40), min_size=1, max_size=9),
    st.integers(1, 30),
    st.integers(1, 4),
    st.integers(0, 2),
)
def test_a_pass_has_every_row_once_except_those_for_validation(rows, held_out, mix, number):
    assume(held_out < sum(rows))
    order = order_of(rows, held_out_sequences=held_out, mix=mix)
    validation = [(b.shard, b.first + row) for b in order.validation for row in range(b.rows)]
    positions = range(number * order.pass_rows, (number + 1) * order.pass_rows)
    trained = [row_at(order, position) for position in positions]
    assert len(validation) == held_out
    assert sorted(trained + validation) == [(s, r) for s, n in enumerate(rows) for r in range(n)]
    assert set(order.blocks_in(positions)) == {order.locate(at)[0] for at in positions}


def test_consecutive_rows_mix_a_few_shards():
    order = order_of([400] * 50)
    assert len({row_at(order, position)[0] for position in range(128)}) == 4


def test_passes_and_seeds_differ_but_validation_stays():
    first, second = order_of([40] * 8), order_of([40] * 8, seed=1)
    starts = (first, 0), (first, first.pass_rows), (second, 0)
    assert len({tuple(row_at(o, at + n) for n in range(20)) for o, at in starts}) == 3
    assert first.validation == second.validation


def test_the_order_of_stored_runs_never_changes():
    order = order_of(range(10, 30), seed=3)
    rows = [row_at(order, position) for position in range(0, 1000, 7)]
    assert hashlib.sha256(repr(rows).encode()).hexdigest()[:16] == "89a317bb363c4917"


@pytest.mark.parametrize(
    ("rows", "problem"), [([2, 3], "needed for validation"), ([1 << 28], "too large")]
)
def test_an_unusable_corpus_is_refused(rows, problem):
    with pytest.raises(DataError, match=problem):
        order_of(rows)


def test_a_node_that_has_not_trained_prepares_one_window():
    order = order_of([40] * 8, mix=2)
    ahead = [range(order.pass_rows)]
    assert {block.window for block in expected_blocks(order, ahead, eager=False)} == {0}
    assert len({block.window for block in expected_blocks(order, ahead, eager=True)}) == 4
    assert len(expected_blocks(order, [range(1 << 50)], eager=True)) <= 256


def test_the_next_window_is_fetched_early_unless_the_run_ends_before_it():
    order = order_of([40] * 8, mix=2)
    wanted, boundary = list(order.blocks_in(range(1))), order.start_of(1)

    def planned(end):
        return [(d.shard, d.is_early) for d in downloads(order, wanted, lambda _: True, end=end)]

    current = [(shard, False) for shard in order.shards_in(0)]
    assert planned(boundary) == current
    assert planned(boundary + 1) == current + [(shard, True) for shard in order.shards_in(1)]
