"""Survey a sharded corpus from a sample."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from murmura.node.create.choices import Choices
from murmura.node.create.created_files import store_created
from murmura.node.create.draft import without_defaults
from murmura.node.create.examples import reading_options
from murmura.node.create.findings import Dataset
from murmura.node.create.scaling_rules import context_for
from murmura.node.errors import ConfigError
from murmura.protocols.run.files import list_of
from murmura.protocols.shown import counted
from murmura.swarm.data.corpus.encoding import TokenEncoder
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.shards.opening import CACHE_BYTES, SHARD_LIST
from murmura.swarm.data.shards.survey import Located, ShardSurvey, locate_shards, survey_shards
from murmura.swarm.tokenizers.loading import load_tokenizer

if TYPE_CHECKING:
    from murmura.node.create.model_folder import ModelFolder

LARGE_BYTES: Final = 32 << 20
"""Less data is tokenized whole within a minute."""


def find_corpus(place: str, choices: Choices, *, has_weights: bool) -> Located | None:
    """Return the shards to train on, or None to read the data whole. Raises DataError."""
    if choices.shards:
        if corpus := locate_shards(place, choices.subset):
            return corpus
        raise DataError(
            f"{place} has no training shards: files named *.parquet, *.jsonl, *.jsonl.gz or *.jsonl.zst"
        )
    if choices.shards is False or choices.needs_examples or has_weights:
        return None
    corpus = locate_shards(place, choices.subset)
    return corpus if corpus and (choices.size or corpus.byte_count >= LARGE_BYTES) else None


def survey_corpus(
    corpus: Located, choices: Choices, model: ModelFolder, say: Callable[[str], None]
) -> Dataset:
    """Read a sample, `say` what it has, and store the shard list. Raises DataError, NodeError."""
    if choices.split:
        raise ConfigError(
            "shards always come from the training split",
            "remove the split, or read the data whole with `murmura new PATH --no-shards`",
        )
    if choices.validation == 0:
        raise DataError("shards need validation data: raise `murmura new PATH --validation SHARE`")
    context = model.limits.text
    if not (model.has_weights or choices.context):
        context = min(model.limits.conversation, context_for(model.spec.parameters))
    say(f"Reading a sample of {corpus.byte_count / 1e6:,.1f} MB of shards")
    found = _sample(corpus, choices, model, context)
    for line in _summary(found, context):
        say(line)
    folder = store_created({SHARD_LIST: list_of(found.shards)})
    data = replace(found.data, shard_list=str(folder / SHARD_LIST))
    return Dataset(
        table=without_defaults(data),
        context=context,
        sequences=data.training_tokens // context,
        tokens=data.training_tokens,
        validation_sequences=data.held_out_sequences,
    )


def _sample(corpus: Located, choices: Choices, model: ModelFolder, context: int) -> ShardSurvey:
    encoder = TokenEncoder(model.spec, load_tokenizer(model.path), None)
    try:
        return survey_shards(
            corpus,
            encoder,
            context=context,
            held_out=choices.validation or 0.05,
            column=reading_options("", choices).column or "text",
            subset=choices.subset,
        )
    except DataError as error:
        if "column" not in str(error):
            raise
        raise DataError(
            f"{error}: choose the column with `murmura new PATH --column NAME`, or read"
            " conversations with `murmura new PATH --no-shards`"
        ) from error
    except OSError as error:
        raise ConfigError(
            f"cannot read a sample: {error.strerror or error}",
            "point TMPDIR at a directory with room for a shard and its text",
        ) from error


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
