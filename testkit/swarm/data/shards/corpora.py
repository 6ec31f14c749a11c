"""Small corpora in which every word is unique, and runs on them."""

import gzip
import json
import random
import tomllib

import pytest

pa = pytest.importorskip("pyarrow", reason="the extra `huggingface` is not installed")
from pyarrow import parquet  # noqa: E402

from murmura.protocols.run import ShardsSpec, run_from_plain  # noqa: E402
from murmura.protocols.run.files import NamedFile  # noqa: E402


def documents(shard, count=40):
    rng = random.Random(shard)
    return [
        " ".join(f"{shard}.{row}.{word}" for word in range(rng.randint(1, 40)))
        for row in range(count)
    ]


def write_shard(path, texts):
    path.parent.mkdir(parents=True, exist_ok=True)
    lines = "".join(json.dumps({"id": 0, "text": text}) + "\n" for text in texts).encode()
    if path.suffix == ".parquet":
        parquet.write_table(pa.table({"id": range(len(texts)), "text": texts}), path)
    elif path.suffix == ".zst":
        path.write_bytes(pa.compress(lines, "zstd", asbytes=True))
    else:
        path.write_bytes(gzip.compress(lines) if path.suffix == ".gz" else lines)
    return path


def write_corpus(folder, shards=6, ending="jsonl", count=40):
    for shard in range(shards):
        write_shard(folder / f"part-{shard}.{ending}", documents(shard, count))
    return folder


def listed(sizes):
    return tuple(NamedFile(f"{n}.jsonl", size, f"{n:064x}") for n, size in enumerate(sizes))


def spec(**keys):
    """One token per byte."""
    usual = {"sha256": "0" * 64, "tokens_per_mb": {"jsonl": 10**6}, "training_tokens": 1}
    return ShardsSpec(kind="shards", **usual | keys)


def write_tokenizer(folder):
    from testkit.swarm.huggingface.folders import make_folder

    return make_folder(folder, weights=False)


def new_run(corpus, tokenizer, **options):
    """Return the text of a run file, and the run."""
    from murmura.node.commands.cli.commands.new import run_file_for

    usual = {"size": 40_000, "context": 64}
    text = run_file_for(str(corpus), tokenizer=str(tokenizer), **usual | options)
    return text, run_from_plain(tomllib.loads(text))
