"""Shards from this machine and from a stand-in for the Hub, through the parser process."""

import pytest

from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.shards.cache import Cache, CacheFullError
from murmura.swarm.inputs.data.shards.directory import hashed, shard_paths
from murmura.swarm.inputs.data.shards.extraction import extract
from murmura.swarm.inputs.data.shards.hub import HubDataset
from murmura.swarm.inputs.data.shards.store import Sources, Store, UnavailableError
from testkit.fakes.local_hub import COMMIT, NAME, published_hashes
from testkit.swarm.data.shards.corpora import documents, write_corpus, write_shard

pytestmark = pytest.mark.slow

HUB = HubDataset(NAME, COMMIT)


def store_of(folder, *, limit=10**8, **sources):
    shards = hashed(shard_paths(str(folder), ""))
    return Store(shards, Sources(**sources), Cache(folder.parent / "cache", limit), column="text")


def damage(path):
    original = path.read_bytes()
    path.write_bytes(original.replace(b"0", b"1"))
    return original


@pytest.mark.parametrize("is_of_earlier_release", [False, True])
def test_a_damaged_text_is_extracted_again_after_a_restart(tmp_path, is_of_earlier_release):
    folder = write_corpus(tmp_path / "c", 1, "jsonl")
    text = store_of(folder, own=folder).fetch(0, ())
    if is_of_earlier_release:
        next(text.parent.glob("*.sha256")).unlink()
        assert store_of(folder).fetch(0, ()) == text, "it is kept, though its source is gone"
    sound = damage(text)
    assert text.read_bytes() != sound
    assert store_of(folder, own=folder).fetch(0, ()).read_bytes() == sound


@pytest.mark.parametrize("ending", ["parquet", "jsonl", "jsonl.gz", "jsonl.zst"])
def test_every_format_gives_the_same_text(tmp_path, ending):
    folder = write_corpus(tmp_path / "c", 1, ending)
    assert store_of(folder, own=folder).fetch(0, ()).read_text().split("\0")[:-1] == documents(0)


@pytest.mark.parametrize("ending", ["parquet", "jsonl.gz", "jsonl.zst"])
def test_a_shard_that_was_published_truncated_is_an_error(tmp_path, ending):
    path = write_shard(tmp_path / "c" / f"a.{ending}", documents(0))
    path.write_bytes(path.read_bytes()[:-40])
    store = store_of(path.parent, own=path.parent)
    with pytest.raises(DataError, match=f"the shard a.{ending} (is damaged|cannot be read)"):
        store.fetch(0, ())
    assert list(store.unreadable) == [0]
    assert not list((tmp_path / "cache").iterdir())


def test_a_copy_that_changes_while_it_is_read_is_not_skipped(tmp_path, monkeypatch):
    def truncating(source, *arguments, **options):
        source.write_bytes(b"{")
        return extract(source, *arguments, **options)

    monkeypatch.setattr("murmura.swarm.inputs.data.shards.store.extract", truncating)
    folder = write_corpus(tmp_path / "c", 1)
    store = store_of(folder, own=folder)
    with pytest.raises(DataError, match="is not valid JSON"):
        store.fetch(0, ())
    assert not store.unreadable


def test_a_text_cannot_grow_beyond_the_cache(tmp_path):
    path = write_shard(tmp_path / "c" / "a.jsonl.gz", ["a" * 10**6] * 20)
    with pytest.raises(CacheFullError):
        store_of(path.parent, own=path.parent, limit=2 * 10**6).fetch(0, ())
    assert not list((tmp_path / "cache").iterdir())


def test_the_hub_and_a_directory_give_the_same_list(tmp_path, serve):
    folder = write_corpus(tmp_path / "c")
    write_shard(folder / "part-9.jsonl", documents(0))  # a copy
    hub = serve(folder, published_hashes(folder) | {"part-1.jsonl": ""})
    assert HubDataset(NAME, "").pinned() == HUB
    assert HUB.shards("") == store_of(folder).shards
    assert len(store_of(folder).shards) == 6
    assert [download.name for download in hub.downloads] == ["part-1.jsonl"]


def test_a_damaged_copy_is_replaced_from_the_hub(tmp_path, serve, caplog):
    folder, own = write_corpus(tmp_path / "c", 2), write_corpus(tmp_path / "own", 2)
    hub, store = serve(folder), store_of(folder, own=own, hub=HUB)
    damage(own / "part-1.jsonl")
    for shard in 0, 1:
        assert store.fetch(shard, ()).read_text().startswith(f"{shard}.0.0")
    assert [download.name for download in hub.downloads] == ["part-1.jsonl"]
    assert "part-1.jsonl is damaged" in caplog.text


def test_a_wrong_download_is_never_used(tmp_path, serve):
    folder = write_corpus(tmp_path / "c", 1)
    store, _ = store_of(folder, hub=HUB), serve(folder)
    original = damage(folder / "part-0.jsonl")
    with pytest.raises(UnavailableError, match=r"part-0.jsonl.*from the Hub is damaged"):
        store.fetch(0, ())
    (folder / "part-0.jsonl").write_bytes(original + bytes(10**7))  # the excess is not read
    store.fetch(0, ())
    assert store.downloaded_bytes == 2 * len(original)


def test_an_interrupted_download_resumes(tmp_path, serve):
    folder = write_corpus(tmp_path / "c", 1)
    hub, store = serve(folder), store_of(folder, hub=HUB)
    raw = (folder / "part-0.jsonl").read_bytes()
    store.cache.path(store.shards[0].sha256, ".hub").write_bytes(raw[:100])
    store.fetch(0, ())
    assert [download.byte_count for download in hub.downloads] == [len(raw) - 100]


@pytest.mark.parametrize("uses_token", [True, False])
def test_only_the_operators_own_run_gets_the_hub_token(tmp_path, serve, uses_token):
    folder = write_corpus(tmp_path / "c", 1)
    hub = serve(folder)
    store_of(folder, hub=HubDataset(NAME, COMMIT, uses_token)).fetch(0, ())
    assert hub.downloads[0].has_token == uses_token


def test_a_shard_above_the_download_limit_is_not_requested(tmp_path, serve):
    folder = write_corpus(tmp_path / "c", 1)
    hub = serve(folder)
    with pytest.raises(DataError, match="--fetch-max-mb"):
        store_of(folder, hub=HUB, download_bytes_max=100).fetch(0, ())
    assert not hub.downloads
