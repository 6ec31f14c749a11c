"""The data of a pipeline run, split into microbatches."""

from __future__ import annotations

from pathlib import Path
from typing import TypeVar

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec, TextSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.data.legacy.sampler import Dataset
from murmura.swarm.inputs.data.sequences import Batching, RunText, Sampler
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.inputs.kinds.opening import open_text
from murmura.swarm.training.objectives.registry import objective_kind

DatasetT = TypeVar("DatasetT", bound=Dataset)


def dataset_of(text: bytes | memoryview, run: RunSpec, shape: type[DatasetT]) -> DatasetT:
    """Return the run's dataset over this text, with one microbatch per batch. Raises DataError."""
    pipeline = pipeline_of(run)
    data = run.data.require(TextSpec)
    return shape(
        text,
        seed=run.seed,
        sequences=pipeline.sequences,
        context=pipeline.model.context,
        held_out=data.held_out,
        answers_of=(pipeline.microbatches, pipeline.evaluation_microbatches)
        if data.chat_format
        else None,
    )


def load_dataset(
    run: RunSpec,
    *,
    path: str = "",
    memory_max_bytes: int | None = None,
    kept_in: Path | None = None,
) -> Sampler:
    """Read the run's text, from `path` if that is given. Raises DataError and DataMismatchError.

    Args:
      kept_in: A directory that caches the prepared data for the next start.
    """
    text = open_text(run, path=path, kept_in=kept_in, memory_max_bytes=memory_max_bytes)
    return microbatches_over(text, run, path)


def microbatches_over(text: RunText, run: RunSpec, path: str = "") -> Sampler:
    """Return the run's microbatches of a text that was read from `path`. Raises DataError."""
    pipeline = pipeline_of(run)
    model_kind(run.model).check_stages(run.data, pipeline.stages, pipeline.layers)
    batching = Batching(
        seed=run.seed,
        context=pipeline.model.context,
        sequences=pipeline.samples,
        is_packed=bool(pipeline.packed_samples),
        microbatches=pipeline.microbatches,
        evaluation_samples=run.training.evaluation_samples,
    )
    try:
        return objective_kind(run).staged_sampler(text, batching)
    except DataError as error:
        raise DataError(f"the text at {path or pipeline.data.pattern}: {error}") from error
