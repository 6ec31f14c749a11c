"""The `[data]` table of a new run on a sharded corpus, and the report on it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Final

from murmura.node.create.created_files import store_created
from murmura.protocols.run import HuggingFaceSpec, ShardsSpec
from murmura.protocols.run.files import list_of
from murmura.protocols.shown import counted
from murmura.swarm.data.corpus.encoding import TokenEncoder
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.shards.opening import CACHE_BYTES, SHARD_LIST
from murmura.swarm.data.shards.survey import Located, ShardSurvey, locate_shards, survey_shards
from murmura.swarm.tokenizers.loading import load_tokenizer

LARGE_BYTES: Final = 32 << 20
"""Less data is tokenized whole within a minute."""


def find_corpus(place: str, subset: str, *, required: bool, bytes_min: int) -> Located | None:
    """Return the shards at a place, unless it has other data or too little. Raises DataError."""
    corpus = locate_shards(place, subset)
    if corpus is None and required:
        raise DataError(
            f"{place} has no training shards: files named *.parquet, *.jsonl, *.jsonl.gz or *.jsonl.zst"
        )
    return corpus if corpus and (required or corpus.byte_count >= bytes_min) else None


def shards_table(
    corpus: Located,
    model: HuggingFaceSpec,
    say: Callable[[str], None],
    *,
    context: int,
    held_out: float | None,
    column: str,
    subset: str,
) -> ShardsSpec:
    """Survey a sample, and store the shard list. Raises DataError, NodeError and OSError."""
    if held_out == 0:
        raise DataError("shards need validation data: raise `murmura new PATH --validation SHARE`")
    encoder = TokenEncoder(model, load_tokenizer(Path(model.folder)), None)
    say(f"Reading a sample of {corpus.byte_count / 1e6:,.1f} MB of shards")
    try:
        found = survey_shards(
            corpus,
            encoder,
            context=context,
            held_out=held_out or 0.05,
            column=column or "text",
            subset=subset,
        )
    except DataError as error:
        if "column" not in str(error):
            raise
        raise DataError(
            f"{error}: choose the column with `murmura new PATH --column NAME`, or read"
            " conversations with `murmura new PATH --no-shards`"
        ) from error
    for line in _summary(found, context):
        say(line)
    folder = store_created({SHARD_LIST: list_of(found.shards)})
    return replace(found.data, shard_list=str(folder / SHARD_LIST))


def _summary(found: ShardSurvey, context: int) -> Iterator[str]:
    data = found.data
    origin = f" of {data.hub} at commit {data.revision[:12]}" if data.hub else ""
    yield f"Corpus: {counted(len(found.shards), 'training shard')}{origin}, {found.sampled} sampled"
    yield (
        f"Training: an estimated {data.training_tokens:,} tokens per pass, packed into sequences"
        f" of {context:,}"
    )
    yield f"Validation: {counted(data.held_out_sequences, 'sequence')} of these shards; other splits are not used"
    for problem in found.unreadable:
        yield f"Skipped: {problem}"
    if found.unusable_rows:
        yield f"Skipped: {found.unusable_rows:,} rows of the sample have no text"
    advice = "; see `murmura run --shard-cache-mb N`" if found.cache_bytes > CACHE_BYTES else ""
    yield f"Disk: each node needs an estimated {found.cache_bytes / 1e6:,.1f} MB for shards{advice}"
