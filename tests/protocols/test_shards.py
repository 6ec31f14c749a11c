"""The `[data]` table and the list of a sharded corpus, which both come from peers."""

import hashlib
from contextlib import suppress

import msgpack
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.run import run_from_canonical_bytes_untrusted, run_from_plain
from murmura.protocols.run.files import NamedFile, list_of
from murmura.protocols.run.shard_list import distinct, shards_untrusted
from murmura.protocols.schema import SchemaError

HASH = "a" * 64
DATA = {
    "kind": "shards",
    "sha256": HASH,
    "tokens_per_mb": {"parquet": 9},
    "training_tokens": 25_600,
}
MODEL = {"kind": "huggingface", "sha256": HASH, "parameters": 9, "layers": 2, "width": 8}
RUN = {
    "name": "corpus",
    "mode": "collective",
    "collective": {"recipe": "pretraining"},
    "model": MODEL | {"vocabulary": 9},
    "data": DATA,
}


def parsed(raw):
    return shards_untrusted(raw, hashlib.sha256(raw).hexdigest())


def test_a_list_round_trips_without_copies():
    names = "b/é 1.parquet", "a.jsonl.zst", "c.jsonl"
    shards = distinct(NamedFile(name, 1, c * 64) for name, c in zip(names, "121", strict=True))
    assert [shard.name for shard in parsed(list_of(shards))] == ["a.jsonl.zst", "b/é 1.parquet"]
    with pytest.raises(RemoteProtocolError, match="not the shard list"):
        shards_untrusted(list_of(shards), HASH)
    with pytest.raises(RemoteProtocolError, match="twice"):
        parsed(list_of(shards * 2))


@pytest.mark.parametrize(
    "name", ["../a.jsonl", "/a.jsonl", "a/.b/c.jsonl", "a\\b.jsonl", "x://y/a.jsonl", "a.key", ""]
)
def test_a_list_names_only_shards_below_its_directory(name):
    with pytest.raises(RemoteProtocolError, match="invalid entry"):
        parsed(list_of([NamedFile(name, 1, HASH)]))


@settings(max_examples=60)
@given(st.binary(max_size=30) | st.text("./a\\\n\0 ", max_size=8).map(str.encode))
def test_any_entry_is_refused_or_stays_in_the_directory(name):
    with suppress(RemoteProtocolError):
        (shard,) = parsed(f"{HASH} 1 ".encode() + name + b".jsonl\n")
        assert not {"", ".", ".."} & set(shard.name.split("/"))


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"data": DATA | {"hub": "https://a/b", "revision": "0" * 40}}, "owner/name"),
        ({"data": DATA | {"hub": "../b", "revision": "0" * 40}}, "owner/name"),
        ({"data": DATA | {"hub": "a/b", "revision": "main"}}, "must be a commit"),
        ({"model": {}}, "must be 'huggingface'"),
        ({"collective": {}}, "collective.recipe"),
    ],
)
def test_an_invalid_run_is_refused(change, problem):
    with pytest.raises(SchemaError, match=problem):
        run_from_plain(RUN | change)


@pytest.mark.parametrize("key", ["pattern", "shard_list"])
def test_paths_are_neither_sent_nor_accepted(key):
    run = run_from_plain(RUN | {"data": DATA | {key: "/data"}})
    assert run.run_id == run_from_plain(RUN).run_id
    raw = msgpack.packb(RUN | {"data": DATA | {key: "/data"}})
    with pytest.raises(RemoteProtocolError, match="local path"):
        run_from_canonical_bytes_untrusted(raw, hashlib.sha256(raw).digest())


@pytest.mark.parametrize("length", [{"passes": 2}, {"tokens": 51_200}])
def test_a_length_counts_full_rows(length):
    assert run_from_plain(RUN | {"training": {"batch": 4} | length}).training.steps == 50
