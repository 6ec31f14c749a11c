"""The feed with real shards, threads and a real tokenizer."""

import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest
import trio

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.opening import Opening
from murmura.swarm.inputs.data.shards.store import Sources
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer
from testkit.patience import PATIENCE_S
from testkit.swarm.data.shards.corpora import documents, new_run, write_corpus, write_tokenizer
from tests.swarm.inputs.data.shards.feeds import Members, feeding, one_pass

pytestmark = pytest.mark.slow

SHARDS = 12


@pytest.fixture(scope="module")
def corpus(tmp_path_factory):
    return write_corpus(tmp_path_factory.mktemp("corpus"), SHARDS)


@pytest.fixture(scope="module")
def run(corpus, tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("MURMURA_STATE_DIR", str(folder / "state"))
        _, run = new_run(corpus, write_tokenizer(folder / "tokenizer"))
    return replace(run, data=replace(run.data, mix=2))


async def until(condition):
    while not condition():  # noqa: ASYNC110 - the feed has no event for its status
        await trio.sleep(0.01)


def test_a_pass_through_a_small_cache_repeats_no_word(run, corpus, tmp_path):
    members, limit = Members(corpus), sum(p.stat().st_size for p in corpus.iterdir()) // 3
    rows = feeding(run, tmp_path, members, partial(one_pass, cache_bytes=limit), cache_bytes=limit)
    tokenizer = load_tokenizer(Path(run.model.folder))
    words = [w for row in rows for w in tokenizer.decode(row).replace("</s>", " ").split()[1:-1]]
    known = {word for shard in range(SHARDS) for text in documents(shard) for word in text.split()}
    assert len(words) == len(set(words)) > 0.7 * len(known)  # rows end within words
    assert set(words) <= known
    assert sum(map(len, rows)) > 0.98 * len(rows) * run.model.context
    assert len(set(members.sent)) == SHARDS


def test_a_node_and_a_command_read_the_same_rows(run, corpus, tmp_path):
    async def read(feed, text):
        await feed.ready(range(500, 508))
        return text.rows(range(500, 508))

    members, offline = Members(corpus), open_text(run)
    rows = feeding(run, tmp_path, members, read)
    assert [list(row) for row in rows] == [list(row) for row in offline.rows(range(500, 508))]
    assert len(members.sent) <= 3  # the validation shard and one window
    shutil.rmtree(tmp_path / "shards")
    assert not Opening(
        run,
        offline.store.shards,
        Sources(),
        tmp_path,
        vocabulary=model_kind(run.model).check(run.data),
        cache_bytes=1,
    ).missing


def test_a_missing_shard_is_reported_and_awaited(run, corpus, tmp_path):
    members = Members(corpus)

    async def wait(feed, text):
        position = text.order.start_of(3)
        name = text.store.shards[text.order.locate(position)[0].shard].name
        members.lacking = {name}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(feed.ready, [position])
            await until(lambda: feed.problems)
            assert name in feed.problems[0]
            assert feed.is_stalled
            assert not feed.has([position])
            assert await feed.at_hand([(position, 0)]) == ()
            members.lacking = set()
        assert not feed.problems
        assert await feed.at_hand([(position, position)]) == ((position, position),)

    feeding(run, tmp_path, members, wait)


def test_a_deleted_cache_is_filled_again_from_members(run, corpus, tmp_path):
    members = Members(corpus)

    async def read(feed, text):
        feed.expect([range(1)], end=1)
        await feed.ready([0])
        shard = text.order.locate(0)[0].shard
        assert text.store.shards[shard].sha256 in feed.shards_in_use()
        await until(lambda: all(map(text.store.has, text.order.shards_in(0))))
        shutil.rmtree(tmp_path / "shards")
        second_pass = range(text.order.pass_rows, 2 * text.order.pass_rows)
        with trio.fail_after(PATIENCE_S):
            await feed.ready(
                [next(at for at in second_pass if text.order.locate(at)[0].shard == shard)]
            )
        assert members.sent.count(text.store.shards[shard].name) == 2
        assert not feed.problems

    feeding(run, tmp_path, members, read)


def test_a_cache_below_one_window_is_reported(run, corpus, tmp_path):
    async def wait(feed, text):
        feed.expect([range(1)], end=1)
        await until(lambda: feed.problems)
        return feed.problems[0]

    limit = max(path.stat().st_size for path in corpus.iterdir()) * 2
    assert "--shard-cache-mb" in feeding(run, tmp_path, Members(corpus), wait, cache_bytes=limit)


def test_another_tokenization_is_refused(run):
    with pytest.raises(DataError, match="tokenizes the data differently"):
        open_text(replace(run, data=replace(run.data, tokens_sha256="0" * 64)))


def test_the_list_is_rebuilt_from_a_whole_copy(run, tmp_path):
    run = replace(run, data=replace(run.data, shard_list=""))
    assert len(open_text(run).store.shards) == SHARDS
    with pytest.raises(DataError, match=r"the 2 shards of .* are not those of this run"):
        open_text(run, path=str(write_corpus(tmp_path, 2)))
