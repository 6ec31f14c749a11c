"""Read a dataset as a new run will: find the settings that it needs and account for every row.

This is the only place where a model's chat template is executed, by the user who chose the model.
"""

from __future__ import annotations

import hashlib
import itertools
import tempfile
from array import array
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any, Final

from murmura.protocols.run import ExamplesSpec, HuggingFaceSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.data import SKIP_MAX
from murmura.swarm.chat.derive import derive_format, mismatch
from murmura.swarm.chat.render import UnsupportedError, notes
from murmura.swarm.corpus.encoding import ByteEncoder, Encoder, TokenEncoder
from murmura.swarm.corpus.split import Corpus, learns_within, split_store
from murmura.swarm.corpus.store import Store, StoreWriter
from murmura.swarm.data.errors import DataError
from murmura.swarm.datasets.example import Conversation, Record
from murmura.swarm.datasets.prepared import line_of, read_prepared
from murmura.swarm.datasets.reading import read_records
from murmura.swarm.datasets.report import Report
from murmura.swarm.huggingface.tokenizer import load_tokenizer, plain_template_for

_CONTEXT_MIN: Final = 8
_VALIDATED_FROM: Final = 10
"""With fewer sequences, none can be spared for validation."""
_VALIDATION_MIN: Final = 8
_VALIDATION_MAX: Final = 1000
"""Sequences to aim for, within a tenth of the data."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The longest sequences, in tokens."""

    conversation: int
    text: int


@dataclass(frozen=True, slots=True)
class Survey:
    data: ExamplesSpec
    context: int
    corpus: Corpus
    tokenizer: Any
    """None for a model that reads bytes."""


def survey(
    options: ExamplesSpec,
    model: HuggingFaceSpec | None,
    limits: Limits,
    report: Report,
    *,
    held_out: float | None = None,
    chat_template: bool = True,
) -> Survey:
    """Complete the `[data]` table that `options` begins, and fill the report. Raises DataError, OSError.

    Args:
      model: None for a built-in model.
      held_out: the validation share; None chooses it from the size of the dataset.
      chat_template: False joins prompts and answers without any markup.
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
        checker = _Checker(encoder, tokenizer, data.chat, limits.conversation, report)
        writer = StoreWriter(tokens)
        for index, record in enumerate(spool):
            writer.add(record, checker.encode(index, record))
        digest = writer.finish()
        store = Store(tokens, encoder.typecode)
    checker.require_majority()
    context = limits.text if model is None else _context(store, len(encoder.start), limits)

    def split(share: float) -> Corpus:
        return split_store(store, start=encoder.start, context=context, held_out=share, seed=0)

    if held_out is None:
        count = len(split(0.0).training)
        share = min(data.held_out, float(f"{_VALIDATION_MAX / count:.1g}"))
        share = max(share, min(0.1, round(_VALIDATION_MIN / count, 2)))
        held_out = share if count >= _VALIDATED_FROM else 0.0
    corpus = split(held_out)
    size = int(corpus.training["length"].sum())
    data = replace(
        data,
        training_tokens=size,
        training_sequences=size // context if corpus.is_bytes else len(corpus.training),
        held_out=held_out,
        skip=tuple(checker.skip),
        tokens_sha256=digest if model else "",
    )
    return Survey(data, context, corpus, tokenizer)


class _Spool:
    """Records on disk, so that the user's files are parsed once."""

    def __init__(self, examples: IO[bytes], sources: IO[bytes]) -> None:
        self._examples: Any = examples
        self._sources = sources

    def fill(self, options: ExamplesSpec, report: Report) -> ExamplesSpec:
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
    conversations = (r.example for r in spool if isinstance(r.example, Conversation))
    first = next(conversations, None)
    if first is None:
        return None
    if chat_template and tokenizer.chat_template:
        return derive_format(tokenizer, itertools.chain([first], conversations))
    tokenizer.chat_template = plain_template_for(tokenizer, labels=chat_template)
    chat = derive_format(tokenizer, itertools.chain([first], conversations))
    return replace(chat, template="labelled" if chat_template else "bare")


class _Checker:
    """Encodes records, comparing each conversation with the template's own output."""

    def __init__(
        self, encoder: Encoder, tokenizer: Any, chat: ChatFormat | None, limit: int, report: Report
    ) -> None:
        self.skip: list[int] = []
        self._encoder = encoder
        self._tokenizer = tokenizer
        self._chat = chat
        self._limit = limit
        self._report = report
        self._matched = 0
        self._first_problem = ""

    def encode(self, index: int, record: Record) -> Sequence[array[int]]:
        """Return nothing for a record that no peer will store."""
        example = record.example
        try:
            sequences = self._encoder.encode(example)
        except UnsupportedError as error:
            self._reject(str(error), record)
            return ()
        if self._chat is not None and isinstance(example, Conversation):
            if reason := mismatch(self._tokenizer, self._chat, example):
                self._reject(reason, record)
                self.skip.append(index)
                if len(self.skip) > SKIP_MAX:
                    raise self._refusal()
                return ()
            self._account(sequences, notes(self._chat, example), record.source)
        self._matched += 1
        return sequences

    def require_majority(self) -> None:
        if self._matched <= len(self.skip):
            raise self._refusal()

    def _account(self, sequences: Sequence[array[int]], changes: list[str], source: str) -> None:
        limit = f"{self._limit} tokens (see `murmura new PATH --context N`)"
        if not any(learns_within(tokens, self._limit) for tokens in sequences):
            self._report.skip(f"no answer within {limit}", source)
            return
        if max(map(len, sequences)) > self._limit:
            changes = [*changes, f"truncated to {limit}"]
        for change in changes:
            self._report.note(change, source)

    def _reject(self, reason: str, record: Record) -> None:
        self._report.skip(reason, record.source)
        self._first_problem = self._first_problem or f"{record.source}: {reason}"

    def _refusal(self) -> DataError:
        return DataError(
            f"the model's chat template cannot be applied to this dataset: {self._first_problem}"
        )


def _context(store: Store, start_tokens: int, limits: Limits) -> int:
    """Return the length of the longest sequence. Shorter ones are not padded to it."""
    lengths = (
        min(start_tokens + entry.length, limits.text)
        if entry.is_text
        else min(entry.length, limits.conversation)
        for entry in store.entries()
    )
    return max(_CONTEXT_MIN, max(lengths, default=0))
