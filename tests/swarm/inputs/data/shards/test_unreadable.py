"""All members skip the same shards, and only those that no machine can read."""

import errno
import io
import re
from dataclasses import replace
from unittest import mock

import pytest
import trio

from murmura.node.errors import NodeError
from murmura.swarm.inputs.data.errors import DataError, ParserUnavailableError, UnreadableError
from murmura.swarm.inputs.data.shards import readers
from murmura.swarm.inputs.data.shards.opening import Opening
from murmura.swarm.inputs.data.shards.order import Block, Order, first_shards
from murmura.swarm.inputs.data.shards.store import Sources
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.kinds.opening import open_text
from testkit.node.collective_runs import finished, train, until
from testkit.node.nodes import invite_of, open_world
from testkit.patience import PATIENCE_S
from testkit.swarm.data.shards.corpora import (
    listed,
    new_run,
    pa,
    spec,
    write_corpus,
    write_shard,
    write_tokenizer,
)
from tests.swarm.inputs.data.shards.feeds import Members, feeding, one_pass

SHARDS = 6
UNSAMPLED = {"reader": 1, "sampled": (), "sampled_tokens_per_mb": (), "held_out_shards": 0}


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        OSError(errno.EIO, "Input/output error"),
        OSError("ZSTD decompress failed: Allocation error"),
        pa.ArrowMemoryError("failed"),
        pa.ArrowNotImplementedError("Support for codec 'lzo' not built"),
        ParserUnavailableError("needs pyarrow"),
    ],
)
def test_a_failure_of_this_machine_is_no_verdict(monkeypatch, error):
    def fail(*arguments, **options):
        raise error

    monkeypatch.setattr(pa.parquet, "ParquetFile", fail)
    with pytest.raises((MemoryError, OSError, UnreadableError)):
        next(readers.SHARD_READERS["parquet-shard"](io.BytesIO(), "", "text"))


def test_the_verdict_on_a_json_array_names_the_expected_form():
    shard = io.BytesIO(b'[{"text": "one"}, {"text": "two"}]')
    (verdict,) = readers.SHARD_READERS["jsonl-shard"](shard, "", "text")
    assert "one JSON object per line" in verdict


def test_a_broken_installation_is_no_verdict():
    pieces = readers.SHARD_READERS["parquet-shard"](io.BytesIO(), "", "text")
    with (
        pytest.raises(ParserUnavailableError, match="fails to load"),
        mock.patch("builtins.__import__", side_effect=ValueError("numpy.dtype size changed")),
    ):
        next(pieces)


def test_a_substitute_is_not_much_smaller_and_gives_no_validation_rows():
    order = Order(listed([100, 3, 90, 20]), spec(held_out_sequences=2), context=1, seed=0)
    assert list(order.substitutes(0)) == [2, 3, 1]
    (held,) = order.validation
    for first in range(100):
        moved = order.moved(Block(0, first, 30, 0), held.shard)
        assert 2 <= moved.first < moved.first + moved.rows <= order.shard_rows[held.shard]


@pytest.fixture(scope="module")
def tokenizer(tmp_path_factory):
    return write_tokenizer(tmp_path_factory.mktemp("unreadable") / "tokenizer")


@pytest.fixture
def corpus(tmp_path, monkeypatch):
    monkeypatch.setenv("MURMURA_STATE_DIR", str(tmp_path / "state"))
    return write_corpus(tmp_path / "corpus", SHARDS, "jsonl.gz")


@pytest.mark.slow
@pytest.mark.parametrize("keys", [{}, UNSAMPLED], ids=["sampled", "stored"])
def test_members_agree_whichever_shard_they_meet_first(corpus, tokenizer, tmp_path, keys):
    paths = [corpus / f"part-{shard}.jsonl.gz" for shard in first_shards(SHARDS)]
    for path in paths[0], paths[3]:  # the first would give the validation rows
        path.write_bytes(path.read_bytes()[:-40])
    write_shard(paths[2], [])
    _, run = new_run(corpus, tokenizer)
    run = replace(run, data=replace(run.data, mix=1, **keys))

    async def read(feed, text):
        rows = await one_pass(feed, text, cache_bytes=10**8)
        assert not feed.problems
        assert all(paths[index].name in feed.warnings[0] for index in (0, 2, 3))
        return [tuple(row) for row in rows]

    rows = feeding(run, tmp_path, Members(corpus), read)
    other = open_text(run)
    restarted = Opening(
        run,
        other.store.shards,
        Sources(own=corpus),
        tmp_path,
        vocabulary=model_kind(run.model).check(run.data),
        cache_bytes=10**8,
    )
    count = other.order.pass_rows
    for text in other, restarted.text:
        backwards = text.rows(range(count)[::-1])
        assert [tuple(row) for row in (*backwards[::-1], *text.validation)] == rows
    assert len(rows) == count + run.data.held_out_sequences
    assert set(rows[:count]).isdisjoint(rows[count:])
    assert min(map(min, rows)) >= 0, "no row is a filler"


@pytest.mark.slow
def test_a_corpus_without_readable_text_is_refused(corpus, tokenizer):
    _, run = new_run(corpus, tokenizer)
    with pytest.raises(DataError, match=r"too little readable text: the shard part-.*'body'"):
        open_text(replace(run, data=replace(run.data, column="body")))
    with pytest.raises((DataError, NodeError), match=r"part-.*'body'.*, and 5 more"):
        new_run(corpus, tokenizer, column="body")


@pytest.mark.slow
def test_a_pipeline_passes_an_unreadable_shard(corpus, tokenizer, tmp_path):
    """In real time, because virtual time does not wait for the parser process."""
    path = corpus / f"part-{first_shards(SHARDS)[1]}.jsonl.gz"
    path.write_bytes(path.read_bytes()[:-40])
    text, _ = new_run(corpus, tokenizer, size=50_000, stages=2, passes=0.2)
    text = re.sub(r"(?m)^(sampled|held_out_shards).*", "", text)  # the shard keeps all its rows

    async def main():
        with trio.fail_after(PATIENCE_S):
            async with open_world(tmp_path) as world:
                first = await world.node(run=world.run_file(text), private=True, threads=1, nice=0)
                first.transfers.data_place = str(corpus)
                second = await world.node(join=invite_of(first), threads=1, nice=0)
                await second.joining.run_known.wait()
                for service in [await train(world, node) for node in (first, second)]:
                    status = await until(service, finished)
                    assert not status["problems"]
                assert path.name in str([node.progress().warnings for node in (first, second)])
                assert not any(node.machine.guard.faults() for node in (first, second))

    trio.run(main)
