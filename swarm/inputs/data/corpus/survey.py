"""Read a dataset as a new run will: find the settings that it needs and account for every row.

This is the only place where a model's chat template is executed, by the user who chose the model.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

from murmura.protocols.learning.evidence import ROWS_MIN
from murmura.protocols.run import ExamplesSpec, HuggingFaceSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.training import Goal
from murmura.swarm.inputs.data.chat.derive import derive_format, mismatch
from murmura.swarm.inputs.data.chat.plain import plain_template_for
from murmura.swarm.inputs.data.chat.probes import REASONING, TOOL_CALL
from murmura.swarm.inputs.data.corpus.checking import Checker
from murmura.swarm.inputs.data.corpus.encoding import ByteEncoder, Encoder, TokenEncoder
from murmura.swarm.inputs.data.corpus.goal import GoalGuess
from murmura.swarm.inputs.data.corpus.split import (
    Corpus,
    choose_split,
    split_store,
    validation_share,
)
from murmura.swarm.inputs.data.corpus.store import Store, StoreWriter
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.example import Conversation, Record
from murmura.swarm.inputs.data.examples.prepared import line_of, read_prepared
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.tokenizers.loading import load_tokenizer

_CONTEXT_MIN: Final = 8
_VALIDATED_FROM: Final = 10
"""With fewer sequences, none can be spared for validation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The longest sequences, in tokens."""

    conversation: int
    text: int


DEFAULT_LIMITS: Final = Limits(conversation=4096, text=512)
"""For a Hugging Face model. Memory grows with the length of a sequence."""


@dataclass(frozen=True, slots=True)
class Survey:
    data: ExamplesSpec
    context: int
    corpus: Corpus
    tokenizer: Any
    """None for a model that reads bytes."""
    teach: Goal = "skill"
    ambiguous: frozenset[str] = frozenset()
    """As in `GoalGuess`."""


def survey(
    options: ExamplesSpec,
    model: HuggingFaceSpec | None,
    limits: Limits,
    report: DatasetReport,
    *,
    held_out: float | None = None,
    chat_template: bool = True,
    keep_split: bool = False,
    teach: Goal | None = "skill",
) -> Survey:
    """Complete the `[data]` table that `options` begins, and fill the report. Raises DataError, OSError.

    Args:
      model: None for a built-in model.
      held_out: the validation share; None chooses it from the size of the dataset.
      chat_template: False joins prompts and answers without any markup.
      keep_split: `options` is an existing run's, whose split must not change.
      teach: None guesses it. By default, a run that teaches facts holds out nothing.
    """
    tokenizer = None if model is None else load_tokenizer(Path(model.folder))
    with (
        tempfile.TemporaryFile() as examples,
        tempfile.TemporaryFile() as sources,
        tempfile.TemporaryFile() as tokens,
    ):
        spool = _Spool(examples, sources)
        data = spool.fill(options, report)
        encoder: Encoder = ByteEncoder()
        if model is not None:
            data = replace(data, chat=_chat_format(tokenizer, spool, chat_template))
            encoder = TokenEncoder(model, tokenizer, data.chat)
        checker = Checker(
            encoder, data.chat, limits.conversation, report, partial(mismatch, tokenizer)
        )
        writer = StoreWriter(tokens)
        guess = GoalGuess(report.columns_used_as("prompt"))
        for index, record in enumerate(spool):
            writer.add(record, checker.encode(index, record))
            guess.add(record)
        digest = writer.finish()
        store = Store(tokens, encoder.typecode)
    checker.require_majority()
    context = limits.text if model is None else _context(store, len(encoder.start), limits)

    cutting: dict[str, Any] = {"start": encoder.start, "context": context}
    teach = "preferences" if data.columns.rejected else teach or guess.goal
    if held_out is None and teach == "facts":
        held_out = 0.0
    elif held_out is None:
        count = len(split_store(store, **cutting, held_out=0.0, seed=0).training)
        held_out = _held_out_share(count, data)
    stable = data.split if keep_split else choose_split(store, **cutting, held_out=held_out)
    corpus = split_store(store, **cutting, held_out=held_out, seed=0, stable=stable)
    data = replace(
        data,
        training_tokens=corpus.training_tokens,
        training_sequences=corpus.pass_samples(context),
        split=stable,
        held_out=held_out,
        skip=tuple(checker.skip),
        tokens_sha256=digest if model else "",
    )
    return Survey(data, context, corpus, tokenizer, teach, frozenset(guess.ambiguous))


def _held_out_share(sequences: int, data: ExamplesSpec) -> float:
    """Conversations spare the rows that a final score needs, if those are a fifth at most."""
    if sequences < _VALIDATED_FROM:
        return 0.0
    share = validation_share(sequences, data.held_out)
    if data.chat is not None and share * sequences < ROWS_MIN <= sequences / 5:
        return math.ceil(1000 * ROWS_MIN / sequences) / 1000
    return share


def format_for_members(found: Survey) -> ChatFormat | None:
    """Return a chat format that also covers conversations and tools that only other members have."""
    chat = found.data.chat
    if found.tokenizer is None or not found.tokenizer.chat_template:
        return None
    try:
        uses = [TOOL_CALL, REASONING] if chat and chat.thinking else [TOOL_CALL]
        complete = derive_format(found.tokenizer, uses)
    except DataError:
        return chat
    return replace(complete, template=chat.template) if chat else complete


class _Spool:
    """Records on disk, so that the user's files are parsed once."""

    def __init__(self, examples: IO[bytes], sources: IO[bytes]) -> None:
        self._examples: Any = examples
        self._sources = sources

    def fill(self, options: ExamplesSpec, report: DatasetReport) -> ExamplesSpec:
        digest = hashlib.sha256()
        for record in read_records(options.pattern, options, report):
            line = line_of(record)
            digest.update(line)
            self._examples.write(line)
            self._sources.write(record.source.encode("unicode_escape") + b"\n")
        return replace(options, sha256=digest.hexdigest(), bytes_max=self._examples.tell())

    def __iter__(self) -> Iterator[Record]:
        self._examples.seek(0)
        self._sources.seek(0)
        for record, source in zip(read_prepared(self._examples), self._sources, strict=True):
            yield replace(record, source=source[:-1].decode("unicode_escape"))


def _chat_format(tokenizer: Any, spool: _Spool, chat_template: bool) -> ChatFormat | None:
    """Derive the format, after giving the tokenizer a plain template if it needs one."""
    conversations = (
        side for r in spool if isinstance(r.example, Conversation) for side in r.example.sides
    )
    first = next(conversations, None)
    if first is None:
        return None
    if chat_template and tokenizer.chat_template:
        return derive_format(tokenizer, itertools.chain([first], conversations))
    tokenizer.chat_template = plain_template_for(tokenizer, labels=chat_template)
    chat = derive_format(tokenizer, itertools.chain([first], conversations))
    return replace(chat, template="labelled" if chat_template else "bare")


def _context(store: Store, start_tokens: int, limits: Limits) -> int:
    """Return the length of the longest sequence. Shorter ones are not padded to it."""
    lengths = (
        min(start_tokens + entry.length, limits.text)
        if entry.is_text
        else min(max(entry.length, entry.rejected_length), limits.conversation)
        for entry in store.entries()
    )
    return max(_CONTEXT_MIN, max(lengths, default=0))
