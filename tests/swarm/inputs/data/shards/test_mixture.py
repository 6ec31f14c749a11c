"""Each source of a corpus keeps its share of the training and of the validation rows."""

from collections import Counter

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.order import Order
from murmura.swarm.inputs.data.shards.sampling import Sample
from testkit.swarm.data.shards.corpora import listed, spec


def planned(densities):
    """Return the sample and the order of shards of 1 MB, given their tokens by name."""
    shards = [NamedFile(name, 10**6, "") for name in densities]
    sample = Sample(shards, lambda index: densities[shards[index].name])
    found = sample.densities | dict.fromkeys(sample.unreadable, 0)
    data = spec(
        tokens_per_mb={"jsonl": 500},
        sampled=tuple(found),
        sampled_tokens_per_mb=tuple(found.values()),
        held_out_shards=sample.held_out_shards,
        held_out_sequences=100,
    )
    return sample, Order(shards, data, context=1, seed=0)


@pytest.mark.parametrize(
    "form", ["{0}/{1}.jsonl", "{0}-{1:05}.jsonl", "data/{1}/{0}_0af3c{1:03x}9e.jsonl"]
)
def test_rows_follow_each_sources_tokens(form):
    sources = {"web": (200, 300), "books": (30, 1000), "code": (20, 500), "stats": (50, 0)}
    files = [(s, n, tokens) for s, (count, tokens) in sources.items() for n in range(count)]
    sample, order = planned({form.format(s, n): tokens for s, n, tokens in files})
    assert order.shard_rows == [max(1, tokens) for _, _, tokens in files]
    held_out = [(files[block.shard][0], block.rows) for block in order.validation]
    assert held_out == [("web", 60), ("books", 30), ("code", 10)]
    assert [("stats" in source, tried) for source, tried in sample.missing_sources()] == [
        (True, True)
    ]


def test_shards_that_differ_under_alike_names_are_measured_singly():
    densities = {f"part-{n}.jsonl": 100 * 2**n for n in range(12)}
    assert planned(densities)[1].shard_rows == list(densities.values())


def test_the_sample_is_bounded_and_names_what_it_omits():
    sample, order = planned({f"{'x' * n}/0.jsonl": 300 for n in range(1, 41)})
    assert (len(sample.densities), len(list(sample.missing_sources()))) == (32, 8)
    assert set(order.shard_rows) == {300}


@settings(max_examples=40, derandomize=True)
@given(st.lists(st.integers(1, 20), min_size=3, max_size=6), st.integers(1, 40), st.booleans())
def test_each_row_is_either_trained_on_or_held_out(rows, held_out, is_unreadable):
    assume(held_out < sum(rows[1:]))
    keys = {"sampled": (2, 0), "sampled_tokens_per_mb": (10**6,) * 2, "held_out_shards": 2}
    data = spec(held_out_sequences=held_out, **keys)
    order = Order(listed(rows), data, context=1, seed=0, unreadable=[0] * is_unreadable)
    used = [(block, row) for block in order.validation for row in range(block.rows)]
    used += map(order.locate, range(order.pass_rows))
    every = Counter((shard, row) for shard, count in enumerate(rows) for row in range(count))
    assert Counter((block.shard, block.first + row) for block, row in used) == every


def test_a_sample_outside_the_list_is_refused():
    with pytest.raises(DataError, match=r"data\.sampled"):
        Order(listed([99]), spec(sampled=(1,), sampled_tokens_per_mb=(1,)), context=1, seed=0)
