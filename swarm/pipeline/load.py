"""The compute and traffic of one pipeline step, for `murmura plan`. Does not import torch."""

from __future__ import annotations

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import StepLoad
from murmura.swarm.pipeline.forecast import forecast
from murmura.swarm.pipeline.shapes import as_sent, output_spec


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return what a step asks of so many nodes, spread evenly over the stages."""
    pipeline = pipeline_of(run)
    model, stages = pipeline.model, pipeline.stages
    size = DTYPE_BYTES[model.dtype]
    activations = (
        sum(spec.byte_count for spec in as_sent(run, output_spec(run, 0, 1))) if stages > 1 else 0
    )
    sent = pipeline.microbatches * _transfers(stages, direct=pipeline.direct) * activations / nodes
    replicas = nodes / stages
    largest = max((part.parameters for part in forecast(run)), default=0)
    reduced = 2 * (replicas - 1) / replicas * largest * size if replicas > 1 else 0.0
    others = (nodes - 1) / nodes
    return StepLoad(
        samples=run.training.batch, sent_bytes=sent * others, waited_bytes=reduced * others
    )


def _transfers(stages: int, *, direct: bool) -> int:
    """Count how often a microbatch's activations, or their gradient, are sent.

    Directly, once forwards and once backwards between two stages. Through the trainer, forwards a stage but the last returns them, and one but the first is given them. Backwards the
    first is given a gradient, and one in the middle input and gradient; it returns another gradient, as the last one does.
    """
    if stages == 1:
        return 0
    return 2 * (stages - 1) if direct else 5 * stages - 6
