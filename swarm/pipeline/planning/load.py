"""The compute and traffic of one pipeline step, for `murmura plan`. Does not import torch."""

from __future__ import annotations

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.mode_info import StepLoad
from murmura.swarm.pipeline.planning.forecast import forecast
from murmura.swarm.pipeline.transfer.shapes import as_sent, output_spec


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return the load of one step on this many nodes, spread evenly over the stages."""
    pipeline = pipeline_of(run)
    model = pipeline.model
    stages = pipeline.stages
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
    """Return how often a microbatch's activations or their gradient are sent.

    A direct run sends them once in each direction between adjacent stages. Otherwise they pass through the trainer. In
    the forward pass, every stage but the last returns activations, and every stage but the first receives them. In the
    backward pass, the first stage receives a gradient, and each middle stage its input and a gradient. Every stage but
    the first returns a gradient.
    """
    if stages == 1:
        return 0
    return 2 * (stages - 1) if direct else 5 * stages - 6
