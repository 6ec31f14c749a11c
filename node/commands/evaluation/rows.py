"""Reads the rows to evaluate, and separates the training rows from the held-out ones."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np

from murmura.protocols.run import OwnDataSpec, RunSpec
from murmura.protocols.run.chat import ChatFormat
from murmura.protocols.run.data import LocalFiles
from murmura.swarm.inputs.data.corpus.encoding import Encoder
from murmura.swarm.inputs.data.corpus.origins import Origins
from murmura.swarm.inputs.data.corpus.own import tokenize_files
from murmura.swarm.inputs.data.corpus.split import Corpus, Sequences, split_store
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.examples.report import DatasetReport
from murmura.swarm.inputs.data.tasks.settling import with_certain_task, with_pairs
from murmura.swarm.inputs.kinds.opening import open_rows

_NEW_HINT: Final = re.compile(r"`murmura new \S+ (--(?!context)[^`>]*?)(?: > run\.toml)?`")


@dataclass(frozen=True, slots=True)
class Rows:
    corpus: Corpus
    origins: Origins
    splits: dict[str, Sequences]
    """By the names in `node.commands.evaluation.report.LABELS`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Tokenizing:
    """How a model reads a dataset."""

    encoder: Encoder
    chat: ChatFormat | None
    conversation_tokens: int
    text_tokens: int


def run_rows(run: RunSpec, place: str, folder: Path | None) -> Rows:
    """Return a run's data, split as in training. Raises DataError.

    Args:
      place: overrides the run's data location.
      folder: the run's directory. If the files are missing or changed, its token cache is used,
        without line numbers.
    """
    origins = Origins()
    try:
        corpus = open_rows(run, path=place, kept_in=folder, origins=origins)
    except DataError:
        if folder is None or run.has_own_data:
            raise
        corpus = open_rows(run, path=place, kept_in=folder)
        origins = Origins()
    return Rows(corpus, origins, {"taught": corpus.training, "held_out": corpus.validation})


def file_rows(
    files: LocalFiles,
    tokenizing: Tokenizing,
    run: RunSpec | None,
    trained: Corpus | None,
    say: Callable[[str], None],
) -> Rows:
    """Return the rows of any dataset. Raises DataError, OSError.

    Args:
      run: the model's. Its column and encoding options are tried first if `files` has none.
      trained: the run's data, to which the rows are compared.
    """
    *likely, last = _readings(files, run)
    if tokenizing.chat:
        last = _as_pairs(last, run) or with_certain_task(last)
    for reading in likely:
        with suppress(DataError):
            return _read(reading, tokenizing, trained, say)
    try:
        return _read(last, tokenizing, trained, say)
    except DataError as error:
        raise DataError(_NEW_HINT.sub(r"`\1`", str(error))) from error


def _as_pairs(files: LocalFiles, run: RunSpec | None) -> LocalFiles | None:
    """A model that has learned to imitate answers is asked for the chosen ones instead."""
    if (files.columns and files.columns.answer) or (run and not run.objective.reads_pairs):
        return None
    return with_pairs(files)


def _readings(files: LocalFiles, run: RunSpec | None) -> Iterator[LocalFiles]:
    keys = [key for key in LocalFiles.LOCAL if key != "pattern"]
    is_automatic = not any(getattr(files, key) for key in keys)
    if is_automatic and run is not None and (trained := run.data.row_files):
        yield replace(files, **{key: getattr(trained, key) for key in keys})
    yield files


def _read(
    files: LocalFiles, how: Tokenizing, trained: Corpus | None, say: Callable[[str], None]
) -> Rows:
    report = DatasetReport()
    origins = Origins()
    keys = {key: getattr(files, key) for key in LocalFiles.LOCAL}
    data = OwnDataSpec(kind="own", chat=how.chat, **keys)
    store = tokenize_files(data, how.encoder, how.conversation_tokens, report, origins=origins)
    kinds = {entry.is_text for entry in store.entries()}
    if not kinds:
        raise DataError(f"this model can read none of the rows: {'. '.join(report.omissions())}")
    context = how.conversation_tokens if False in kinds else how.text_tokens
    corpus = split_store(store, start=how.encoder.start, context=context, held_out=0.0, seed=0)
    corpus = replace(corpus, labels=files.labels)
    for line in report.omissions():
        say(line)
    if trained is None:
        return Rows(corpus, origins, {"data": corpus.training, "validation": corpus.validation})
    found = np.concatenate((corpus.training, corpus.validation))
    taught = np.isin(found["key"], trained.training["key"])
    held_out = np.isin(found["key"], trained.validation["key"])
    splits = {
        "taught": found[taught],
        "held_out": found[held_out],
        "new": found[~taught & ~held_out],
    }
    return Rows(corpus, origins, splits)
