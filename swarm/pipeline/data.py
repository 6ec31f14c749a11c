"""The text of a pipeline run, cut in microbatches."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import ChatsSpec, HuggingFaceSpec, RunSpec
from murmura.swarm.data.errors import DataError
from murmura.swarm.data.sequences import Dataset
from murmura.swarm.data.text import read_run_text

DatasetT = TypeVar("DatasetT", bound=Dataset)


def dataset_of(text: bytes | memoryview, run: RunSpec, shape: type[DatasetT]) -> DatasetT:
    """Return the run's dataset over this text: one batch of it is a microbatch. Raises DataError."""
    pipeline = pipeline_of(run)
    return shape(
        text,
        seed=run.seed,
        sequences=pipeline.sequences,
        context=pipeline.model.context,
        held_out=pipeline.data.held_out,
        answers_of=(pipeline.microbatches, pipeline.evaluation_microbatches)
        if isinstance(pipeline.data, ChatsSpec)
        else None,
    )


def load_dataset(
    run: RunSpec,
    *,
    path: str = "",
    memory_max_bytes: int | None = None,
    kept_in: Path | None = None,
) -> Dataset:
    """Read the run's text, from `path` where the volunteer keeps it elsewhere. Raises DataError, DataMismatchError.

    Args:
      kept_in: a folder for what need not be made again at the next start.
    """
    pipeline = pipeline_of(run)
    spec = pipeline.data
    text: bytes | memoryview
    if isinstance(pipeline.model, HuggingFaceSpec):
        from murmura.swarm.huggingface.opening import open_tokens

        text = open_tokens(pipeline.model, spec, path=path, kept_in=kept_in)
    else:
        text = read_run_text(spec, path=path, memory_max_bytes=memory_max_bytes).data
    try:
        return dataset_of(text, run, Dataset)
    except DataError as error:
        raise DataError(f"the text at {path or spec.pattern}: {error}") from error
