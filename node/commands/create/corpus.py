"""Survey a sharded corpus from a sample."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Final

from murmura.node.commands.create.choices import Choices
from murmura.node.commands.create.created_files import (
    keep_sample,
    node_paths,
    sample_folder,
    store_created,
)
from murmura.node.commands.create.draft import without_defaults
from murmura.node.commands.create.examples import reading_options
from murmura.node.commands.create.findings import Dataset
from murmura.node.commands.create.scaling_rules import context_for
from murmura.node.errors import ConfigError
from murmura.protocols.learning.notes import Note, Say, Topic
from murmura.protocols.run.files import list_of
from murmura.protocols.shown import counted
from murmura.swarm.inputs.data.corpus.encoding import TokenEncoder
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.report import listed
from murmura.swarm.inputs.data.shards.opening import CACHE_BYTES, SHARD_LIST
from murmura.swarm.inputs.data.shards.selection import Choice
from murmura.swarm.inputs.data.shards.survey import (
    Downloads,
    Located,
    Reading,
    ShardSurvey,
    locate_shards,
    sample_texts,
    survey_shards,
)
from murmura.swarm.inputs.hub.client import Meter
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer

if TYPE_CHECKING:
    from murmura.node.commands.create.model_folder import ModelFolder

LARGE_BYTES: Final = 32 << 20
"""Less data is tokenized whole within a minute."""
_READ_WHOLE: Final = frozenset(("json", "ndjson", "ndjson.gz"))
"""Small files of these formats often hold conversations."""


def find_corpus(
    place: str,
    choices: Choices,
    *,
    has_weights: bool,
    say: Say | None = None,
    meter: Meter | None = None,
) -> Located | None:
    """Return the shards to train on, or None to read the data whole. Raises DataError."""
    if not choices.shards and (choices.shards is False or choices.needs_examples or has_weights):
        return None
    choice = Choice(split=choices.split)
    corpus = locate_shards(place, choices.subset, choice, say, meter)
    if corpus is None and choices.shards:
        problem = (
            f"{place} has no training shards, or mostly other files: shards are Parquet, Arrow or"
            " JSON files, and `murmura new PATH --no-shards` reads other formats"
        )
        raise DataError(". ".join((problem, *_skipped_files(choice))))
    if corpus is None or choices.shards or corpus.byte_count >= LARGE_BYTES:
        return corpus
    return corpus if choices.size and not corpus.formats <= _READ_WHOLE else None


def survey_corpus(corpus: Located, choices: Choices, model: ModelFolder, say: Say) -> Dataset:
    """Read a sample, `say` what it has, and store the shard list. Raises DataError, NodeError."""
    if choices.validation == 0:
        raise DataError("shards need validation data: raise `murmura new PATH --validation SHARE`")
    context = model.limits.text
    if not (model.has_weights or choices.context):
        context = min(model.limits.conversation, context_for(model.spec.parameters))
    say(Topic.ROWS.progress(f"Reading a sample of {corpus.byte_count / 1e6:,.1f} MB of shards"))
    found = _sample(corpus, choices, model, context)
    for line in (*_summary(found, context), *_skipped_files(corpus.choice)):
        say(line)
    folder = store_created({SHARD_LIST: list_of(found.shards)}, choices.state_dir)
    data = replace(found.data, shard_list=str(folder / SHARD_LIST))
    return Dataset(
        table=without_defaults(data),
        context=context,
        sequences=data.training_tokens // context,
        tokens=data.training_tokens,
        validation_sequences=data.held_out_sequences,
    )


def shard_texts(corpus: Located, choices: Choices) -> Iterator[str]:
    """Yield text from the shards that the survey samples. Raises DataError, NodeError."""
    with _reading(choices) as reading:
        texts = sample_texts(corpus, reading)
    yield from texts


def _sample(corpus: Located, choices: Choices, model: ModelFolder, context: int) -> ShardSurvey:
    encoder = TokenEncoder(model.spec, load_tokenizer(model.path), None)
    with _reading(choices) as reading:
        return survey_shards(
            corpus,
            encoder,
            reading,
            context=context,
            held_out=choices.validation or 0.05,
            subset=choices.subset,
        )


@contextmanager
def _reading(choices: Choices) -> Iterator[Reading]:
    """Say how to read the sample, and explain a failure."""
    options = reading_options("", choices)
    downloads = Downloads(
        sample_folder(node_paths(choices.state_dir)),
        partial(keep_sample, state_dir=choices.state_dir),
    )
    try:
        yield Reading(options.column or "text", options.encoding, downloads)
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


def _summary(found: ShardSurvey, context: int) -> Iterator[Note]:
    data = found.data
    origin = f" of {data.hub} at commit {data.revision[:12]}" if data.hub else ""
    yield Topic.ROWS.summary(
        f"Corpus: {counted(len(found.shards), 'training shard')}{origin}, {found.sampled} sampled"
    )
    yield (
        Topic.ROWS.detail(
            f"Training: an estimated {data.training_tokens:,} tokens per pass, packed into sequences"
            f" of {context:,}"
        )
    )
    yield Topic.VALIDATION.detail(
        f"Validation: {counted(data.held_out_sequences, 'sequence')} from {counted(data.held_out_shards, 'shard')}; other splits are not used"
    )
    for problem in found.unreadable:
        yield Topic.OMISSIONS.summary(f"Skipped: {problem}")
    if failed := [source for source, is_tried in found.missing_sources if is_tried]:
        yield Topic.OMISSIONS.summary(
            f"Skipped: the other files named {listed(failed)}, since their sample is unreadable"
        )
    if unread := [source for source, is_tried in found.missing_sources if not is_tried]:
        yield (
            Topic.ROWS.detail(
                f"Not sampled: {listed(unread)}; these are trained on, with the estimate of other"
                " sources, but give no validation text"
            )
        )
    if found.unusable_rows:
        yield Topic.OMISSIONS.summary(
            f"Skipped: {found.unusable_rows:,} rows of the sample have no text, or are malformed"
        )
    advice = "; see `murmura run --shard-cache-mb N`" if found.cache_bytes > CACHE_BYTES else ""
    yield Topic.DISK.summary(
        f"Shards: each node needs an estimated {found.cache_bytes / 1e6:,.1f} MB of disk{advice}"
    )


def _skipped_files(choice: Choice) -> Iterator[Note]:
    for reason, names in choice.skipped.items():
        if names:
            yield Topic.OMISSIONS.summary(
                f"Skipped: {counted(len(names), 'file')} ({reason}): {listed(names)}"
            )
