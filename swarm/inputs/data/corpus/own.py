"""Read a member's own data. It may change between starts, so its tokens are not cached.

Conversations are rendered with the run's chat format, which is data: no template is executed.
"""

from __future__ import annotations

import json
import re
import tempfile
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Final

from murmura.protocols.run.data import OwnDataSpec, SplitSpec
from murmura.protocols.schema import Fraction, SchemaError, decode, encode_for_peers
from murmura.swarm.inputs.data.corpus.checking import Checker
from murmura.swarm.inputs.data.corpus.encoding import Encoder
from murmura.swarm.inputs.data.corpus.origins import Origins
from murmura.swarm.inputs.data.corpus.split import (
    Corpus,
    choose_split,
    keys_digest,
    split_store,
    validation_share,
)
from murmura.swarm.inputs.data.corpus.store import Store, StoreWriter
from murmura.swarm.inputs.data.errors import DATA_SETTING, DataError
from murmura.swarm.inputs.data.examples.example import Conversation
from murmura.swarm.inputs.data.examples.readers import Reader
from murmura.swarm.inputs.data.examples.reading import read_records
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.runtime.state.files import replacing, write_all

_SPLIT_FILE: Final = "own-split.json"
_VALIDATION_FILE: Final = "own-validation"
_READING_HINT: Final = re.compile(r"`murmura new (\S+ --(?!context)[^`>]*?)(?: > run\.toml)?`")


@dataclass(frozen=True, slots=True)
class _StoredSplit:
    held_out: Fraction
    stable: SplitSpec


def open_own(
    data: OwnDataSpec,
    encoder: Encoder,
    context: int,
    folder: Path | None,
    *,
    holds_out: bool = True,
    origins: Origins | None = None,
) -> Corpus:
    """Tokenize and split the files at `data.pattern`. Raises DataError.

    Args:
      folder: the run's, which keeps the validation split for later starts.
      holds_out: sample validation data, unless the files have such a split.
    """
    if not data.pattern:
        raise DataError(f"each member of this run brings its own data: point {DATA_SETTING} at it")
    report = DatasetReport()
    try:
        store = tokenize_files(data, encoder, context, report, folder, origins)
        if holds_out:
            corpus = _split(store, encoder.start, context, data.held_out, folder)
        else:
            corpus = split_store(store, start=encoder.start, context=context, held_out=0.0, seed=0)
    except DataError as error:
        omissions = [line for line in report.omissions() if line not in str(error)]
        raise DataError(_for_member(". ".join([str(error), *omissions]))) from error
    except OSError as error:
        raise DataError(f"cannot prepare the data: {error.strerror or error}") from error
    return replace(corpus, labels=data.labels, report=tuple(map(_for_member, report.lines())))


def record_validation(corpus: Corpus, folder: Path) -> bool:
    """Store a hash of the validation data, and return whether it replaced another. Raises OSError."""
    path = folder / _VALIDATION_FILE
    digest = corpus.digest(corpus.validation)
    stored = path.read_bytes() if path.exists() else None
    if stored != digest:
        with replacing(path) as file:
            write_all(file, digest)
    return stored not in (None, digest, keys_digest(corpus.validation))


def tokenize_files(
    data: OwnDataSpec,
    encoder: Encoder,
    context: int,
    report: DatasetReport,
    folder: Path | None = None,
    origins: Origins | None = None,
) -> Store:
    """Tokenize into a temporary file in `folder`, and fill the report. Raises DataError, OSError."""
    checker = Checker(encoder, data.chat, context, report)
    with tempfile.TemporaryFile(dir=folder) as file:
        writer = StoreWriter(file, origins)
        reader = Reader.DIALECTS if data.earlier_reader else Reader.SHAPES
        for index, record in enumerate(read_records(data.pattern, data, report, reader)):
            if data.chat is None and isinstance(record.example, Conversation):
                report.skip("a conversation, but this run takes only documents,", record.source)
            else:
                writer.add(record, checker.encode(index, record))
        writer.finish()
        return Store(file, encoder.typecode, writer.alternatives)


def _split(
    store: Store, start: tuple[int, ...], context: int, held_out: float | None, folder: Path | None
) -> Corpus:
    """Keep the earlier split, unless it leaves no validation data."""
    split = partial(split_store, store, start=start, context=context, seed=0)
    if folder is not None:
        with suppress(FileNotFoundError, SchemaError, ValueError):
            stored = decode(_StoredSplit, json.loads((folder / _SPLIT_FILE).read_bytes()))
            corpus = split(held_out=stored.held_out, stable=stored.stable)
            if len(corpus.validation):
                return corpus
    held_out = held_out or validation_share(len(split(held_out=0.0).training))
    stable = choose_split(store, start=start, context=context, held_out=held_out)
    corpus = split(held_out=held_out, stable=stable)
    if not len(corpus.validation):
        raise DataError("there is too little data for both training and validation")
    if folder is not None:
        with replacing(folder / _SPLIT_FILE) as file:
            write_all(file, json.dumps(encode_for_peers(_StoredSplit(held_out, stable))).encode())
    return corpus


def _for_member(message: str) -> str:
    """A member passes the reading options of `murmura new` to `murmura run`."""
    return _READING_HINT.sub(r"`murmura run --data \1`", message)
