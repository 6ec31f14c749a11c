"""Reads a run's data, whatever its kind and model. A mode calls `RunContext.open_data` instead."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any, cast

from murmura.protocols.run import DataSpec, RunSpec
from murmura.swarm.inputs.data.corpus.origins import Origins
from murmura.swarm.inputs.data.corpus.split import Corpus, as_corpus
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.sequences import RunText
from murmura.swarm.inputs.data.source import RunData, as_text
from murmura.swarm.inputs.kinds.data.base import Reading
from murmura.swarm.inputs.kinds.data.registry import data_kind
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.runtime.state.files import replacing


def read_data(
    run: RunSpec,
    *,
    path: str = "",
    kept_in: Path | None = None,
    memory_max_bytes: int | None = None,
    origins: Origins | None = None,
) -> RunData:
    """Verify the model, and read the data for it. `Reading` describes the arguments. Raises DataError."""
    reading = Reading(
        vocabulary=model_kind(run.model).check(run.data),
        path=path,
        kept_in=kept_in,
        memory_max_bytes=memory_max_bytes,
        origins=origins,
    )
    return data_kind(run.data).open(run, reading)


def open_text(run: RunSpec, path: str = "", **reading: Any) -> RunText:
    """Like `read_data`, for a run on text."""
    if not run.data.is_text:
        raise DataError(f"the run's data, of the kind {run.data.kind!r}, is not text")
    return as_text(read_data(run, path=path, **reading))


def open_rows(run: RunSpec, **reading: Any) -> Corpus:
    """Like `read_data`, for a run whose nodes hold all rows."""
    if run.data.row_files is None:
        raise DataError(f"the run's data, of the kind {run.data.kind!r}, is not made of rows")
    return as_corpus(read_data(run, **reading))


def text_mismatch(spec: DataSpec, path: str = "") -> str:
    """Return why the files are not the run's text. Empty if they are, or if the kind cannot tell."""
    try:
        data_kind(spec).check(path)
    except DataError as error:
        return str(error)
    return ""


def save_prepared(
    spec: DataSpec, target: Path, *, path: str = "", memory_max_bytes: int | None = None
) -> None:
    """Atomically write the file that members download. Raises DataError, OSError."""
    with replacing(target) as raw:
        file = io.BufferedWriter(cast("io.RawIOBase", raw))
        try:
            data_kind(spec).write_shared(file, path=path, memory_max_bytes=memory_max_bytes)
        finally:
            file.detach()
