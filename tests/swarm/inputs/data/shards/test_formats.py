"""Shards as common tools write them, and what is said of the others."""

import bz2
import io
import json
import lzma

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.swarm.inputs.data.errors import UnreadableError
from murmura.swarm.inputs.data.shards.readers import SHARD_READERS
from murmura.swarm.inputs.data.shards.selection import Choice, training_shards
from testkit.swarm.data.shards.corpora import pa

TEXTS = ["Grüße", "two\nlines", "three"]
ROWS = [{"id": n, "Text": text} for n, text in enumerate(TEXTS)]
LINES = [json.dumps(row, ensure_ascii=False) for row in ROWS]
JSONL = "\n".join(LINES)
LAYOUTS = [
    JSONL,
    "\r\n\r\n".join(LINES),
    json.dumps(ROWS),
    "[\n" + ",\n".join(LINES) + "\n]",
    json.dumps({"version": 1, "data": ROWS}, indent=2),
    json.dumps({"text": dict(enumerate(TEXTS))}),
    "\n".join(json.dumps(row, indent=2) for row in ROWS),
]


def zstd(raw):
    """Two frames after a skippable one, as `pzstd` writes."""
    frames = (pa.compress(part, "zstd", asbytes=True) for part in (raw[:9], raw[9:]))
    return b"\x50\x2a\x4d\x18" + bytes(4) + b"".join(frames)


PACKERS = [bytes, zstd, bz2.compress, lambda raw: lzma.compress(raw, preset=0)]


def read(raw, form="json", encoding=""):
    *pieces, verdict = SHARD_READERS[f"{form}-shard"](io.BytesIO(raw), encoding, "text")
    return "".join(pieces).split("\0")[:-1], verdict[1:]


@pytest.mark.parametrize("pack", PACKERS)
def test_every_layout_encoding_and_compression_gives_the_same_text(pack):
    for layout in LAYOUTS:
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "cp1252"):
            assert read(pack(layout.encode(encoding)), encoding="cp1252") == (TEXTS, "0"), layout


@pytest.mark.parametrize("writer", [pa.ipc.new_stream, pa.ipc.new_file, pa.parquet.ParquetWriter])
def test_every_table_gives_the_same_text(writer):
    texts = pa.array(TEXTS)
    for column in (texts, texts.cast(pa.binary()), texts.dictionary_encode()):
        table, file = pa.table({"id": [1, 2, 3], "TEXT": column}), io.BytesIO()
        with writer(file, table.schema) as writing:
            writing.write_table(table)
        assert read(file.getvalue(), "table") == (TEXTS, "0")


def test_a_broken_line_costs_one_row():
    raw = b'{"text": "cut\n{"text": "\xff"}\n' + f"{JSONL}\n".encode() * 40
    assert read(raw) == (TEXTS * 40, "2")


@pytest.mark.parametrize(
    ("raw", "cause"),
    [
        (b"", "has no rows"),
        (b'{"content": "a"}\n' * 2, "has no column 'text', only 'content'"),
        (b"<html>", "is not valid JSON: line 1"),
        (b"version https://git-lfs.github.com/spec/v1", "git lfs pull"),
        (JSONL.encode("cp1252"), "--encoding"),
        (bz2.compress(JSONL.encode())[:-9], "is damaged"),
    ],
    ids=range(6),
)
def test_the_verdict_names_the_cause(raw, cause):
    assert cause in read(raw)[1]


def test_a_table_that_exceeds_the_memory_is_not_called_damaged(monkeypatch):
    def fail(*arguments, **options):
        raise pa.ArrowMemoryError("malloc failed")

    monkeypatch.setattr(pa.parquet, "ParquetFile", fail)
    with pytest.raises(UnreadableError, match="smaller row groups"):
        read(b"PAR1", "table")


@settings(max_examples=60, derandomize=True)
@given(st.sampled_from(LAYOUTS), st.sampled_from(PACKERS), st.integers(0, 150), st.binary())
def test_any_damage_gives_a_count_or_a_verdict(layout, pack, at, junk):
    _, verdict = read(pack(layout.encode())[:at] + junk)
    assert verdict.isdecimal() or verdict.startswith(("is ", "has "))


def test_each_file_is_used_or_named_and_stored_runs_keep_their_list():
    sizes = {"a.jsonl": 99, "b.json": 9, "c.ndjson.xz": 9, "d.txt": 9, "e.jsonl": 0}
    sizes |= {"test.jsonl.bz2": 9}
    choice = Choice()
    assert training_shards(sizes, None, "", choice) == ["a.jsonl", "b.json", "c.ndjson.xz"]
    assert [n for ns in choice.skipped.values() for n in ns] == [
        "d.txt",
        "e.jsonl",
        "test.jsonl.bz2",
    ]
    assert training_shards(sizes, None, "", Choice(reader=1)) == ["a.jsonl"]
    assert training_shards(sizes, None, "", Choice(split="test")) == ["test.jsonl.bz2"]
    assert len(training_shards(sizes, None, "", Choice(split="all"))) == 4
