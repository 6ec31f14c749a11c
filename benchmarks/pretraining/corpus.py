"""Generate Parquet shards with FineWeb's columns. Words have the frequencies of the manual's."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Final

import numpy as np
import pyarrow as pa
from pyarrow import compute, parquet

_DOCUMENT_WORDS: Final = 330
"""The median. With the log-normal tail, a document has about 3 kB on average, as in FineWeb."""
_GROUP_ROWS: Final = 1000


def write_shards(folder: Path, *, count: int, text_bytes: int, seed: int) -> None:
    """Write `count` shards with about `text_bytes` of text each."""
    pages = sorted((Path(__file__).parents[2] / "docs").glob("*.md"))
    found = re.findall(r"[A-Za-z]{2,}[.,]?", "".join(page.read_text() for page in pages))
    words = pa.array(found)
    word_bytes = 1 + sum(map(len, found)) / len(found)
    (folder / "data").mkdir(parents=True)
    for index in range(count):
        rng = np.random.default_rng([seed, index])
        total = int(text_bytes / word_bytes)
        lengths = 1 + rng.lognormal(np.log(_DOCUMENT_WORDS), 0.9, total // 100 + 1).astype(int)
        ends = np.cumsum(lengths)
        offsets = np.concatenate(([0], ends[ends < total], [total])).astype(np.int32)
        chosen = words.take(rng.integers(len(found), size=total))
        texts = compute.binary_join(pa.ListArray.from_arrays(offsets, chosen), " ")
        path = folder / "data" / f"{index:05}.parquet"
        parquet.write_table(_table(texts, index), path, row_group_size=_GROUP_ROWS)


def _table(texts: pa.Array, shard: int) -> pa.Table:
    ids = [f"{shard}-{row}" for row in range(len(texts))]
    same = {"dump": "CC-MAIN-2024-10", "date": "2024-02-20T00:00:00Z", "language": "en"}
    return pa.table(
        {
            "text": texts,
            "id": ids,
            "url": [f"https://example.org/{each}" for each in ids],
            "file_path": [f"crawl/{shard}.warc.gz"] * len(ids),
            "language_score": [0.95] * len(ids),
            "token_count": compute.divide(compute.binary_length(texts), 4),
        }
        | {key: [value] * len(ids) for key, value in same.items()}
    )
