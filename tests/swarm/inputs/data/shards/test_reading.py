"""From a shard's bytes to rows."""

import io
import json
from contextlib import suppress

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.swarm.inputs.data.errors import DataError, UnreadableError
from murmura.swarm.inputs.data.shards.extraction import read_parts
from murmura.swarm.inputs.data.shards.packing import pack
from murmura.swarm.inputs.data.shards.readers import read_jsonl_shard, read_parquet_shard
from murmura.swarm.inputs.data.shards.selection import training_shards
from testkit.swarm.data.shards.corpora import write_shard

quick = settings(max_examples=40)


@quick
@given(st.lists(st.text() | st.none() | st.integers() | st.binary(max_size=20), max_size=8))
def test_every_line_is_a_document_or_is_counted(values):
    lines = [
        b"?" + value.replace(b"\n", b"")
        if isinstance(value, bytes)
        else json.dumps({"text": value}).encode()
        for value in ["first", *values]
    ]
    *pieces, count = read_jsonl_shard(io.BytesIO(b"\n".join(lines)), "", "text")
    texts = [value.replace("\0", "") for value in ["first", *values] if isinstance(value, str)]
    assert "".join(pieces).split("\0")[:-1] == list(filter(None, texts))
    assert int(count[1:]) + "".join(pieces).count("\0") == len(lines)


@pytest.fixture(scope="module")
def table(tmp_path_factory):
    return write_shard(tmp_path_factory.mktemp("t") / "a.parquet", ["a b", None, "c"]).read_bytes()


def test_a_null_is_counted_and_a_missing_column_is_named(table):
    assert list(read_parquet_shard(io.BytesIO(table), "", "text")) == ["a b\0c\0", "\0001"]
    with pytest.raises(UnreadableError, match="no column 'body', only 'id, text'"):
        list(read_parquet_shard(io.BytesIO(table), "", "body"))
    with pytest.raises(UnreadableError, match="no text in the column 'id'"):
        list(read_parquet_shard(io.BytesIO(table), "", "id"))


@quick
@given(st.data())
def test_a_truncated_table_is_read_or_refused(table, data):
    raw = table[: data.draw(st.integers(0, len(table)))]
    with suppress(UnreadableError):
        assert next(read_parquet_shard(io.BytesIO(raw), "", "text")) == "a b\0c\0"


@quick
@given(st.text("ab é語😀\0", max_size=400), st.integers(1, 40))
def test_the_parts_of_a_text_add_up_to_it(tmp_path_factory, text, count):
    path = tmp_path_factory.getbasetemp() / "parts"
    path.write_bytes(text.encode())
    parts = [read_parts(path, range(n, n + 1), count, bytes_max=9999) for n in range(count)]
    assert "".join(parts) == text


@quick
@given(st.integers(0, 200), st.integers(1, 8), st.text(max_size=3))
def test_rows_are_as_full_as_possible_and_repeat_no_token(count, rows, seed):
    packed = pack(np.arange(count, dtype=np.int32), rows=rows, context=16, seed=seed)
    tokens = [token for row in packed for token in row if token >= 0]
    assert len(packed) == rows
    assert all(2 <= len(row) <= 16 for row in packed)
    assert len(set(tokens)) == len(tokens)
    assert count < 2 * rows or len(tokens) == min(count, 16 * rows)


def test_each_pass_leaves_out_other_tokens():
    tokens = np.arange(170, dtype=np.int32)
    passes = [np.concatenate(pack(tokens, rows=10, context=16, seed=str(n))) for n in range(5)]
    assert set(np.concatenate(passes)) == set(tokens)


def test_only_training_shards_are_chosen():
    names = "train-0.jsonl.zst", "test-0.jsonl.zst", "README.md", ".cache/train-1.parquet"
    assert training_shards(dict.fromkeys(names, 9), None, "") == ["train-0.jsonl.zst"]
    assert training_shards({"a.jsonl": 9, "b.txt": 99}, None, "") == []
    with pytest.raises(DataError, match="rename"):
        training_shards({"a\n.jsonl": 9}, None, "")
