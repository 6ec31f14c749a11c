"""The shapes of a stage's inputs and outputs. Does not import torch, because trainers and decoders use it too.

Shapes: m microbatches in one call, B = m * pipeline.sequences, T = `length` or model.context, C = model.width or the
width of `model.link`.
"""

from __future__ import annotations

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.boundary import encoded_specs
from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models.cut import Cut, cut_for


def stage_cut(run: RunSpec, stage: int) -> Cut:
    """Return the layers of one stage."""
    pipeline = pipeline_of(run)
    return cut_for(pipeline.model, stages=pipeline.stages, stage=stage, layers=pipeline.layers)


def input_spec(run: RunSpec, stage: int, microbatches: int, length: int = 0) -> TensorSpec:
    """Return (B, T) tokens for stage 0, (B, T, C) in the model's dtype for the others."""
    if stage == 0:
        return target_spec(run, microbatches, length)
    return _activation_spec(run, microbatches, length)


def output_spec(run: RunSpec, stage: int, microbatches: int, length: int = 0) -> TensorSpec:
    """Return (B, T, C), for a stage's output and its gradient. The last stage has no output."""
    if stage >= pipeline_of(run).stages - 1:
        raise LocalProtocolError("the last stage ends in a loss: it passes no activations on")
    return _activation_spec(run, microbatches, length)


def as_sent(run: RunSpec, tensor: TensorSpec) -> tuple[TensorSpec, ...]:
    """Return the wire format of a stage's input, output or gradient (`[pipeline] activations`)."""
    pipeline = pipeline_of(run)
    if pipeline.activations == "exact" or tensor.dtype != pipeline.model.dtype:  # tokens
        return (tensor,)
    return encoded_specs(pipeline.activations, *tensor.shape)


def sent_bytes_max(run: RunSpec) -> int:
    """Return the encoded size of one microbatch's activations, at their longest."""
    longest = _activation_spec(run, 1, pipeline_of(run).length_max)
    return sum(spec.byte_count for spec in as_sent(run, longest))


def target_spec(run: RunSpec, microbatches: int, length: int = 0) -> TensorSpec:
    """Return (B, T), for the next-token targets. They are uint8 for byte-level models."""
    pipeline = pipeline_of(run)
    dtype = pipeline.model.TOKENS
    return TensorSpec(dtype, (microbatches * pipeline.sequences, length or pipeline.model.context))


def has_length(run: RunSpec, length: int) -> bool:
    """Tell whether a call may state this length."""
    from murmura.swarm.training.objectives.registry import objective_kind  # loads numpy

    if (pipeline := pipeline_of(run)).packed_samples:
        return (length or pipeline.model.context) in pipeline.packed_lengths
    return objective_kind(run).has_staged_length(length)


def microbatches_of(run: RunSpec, sequences: int) -> int:
    """Return how many whole microbatches a batch holds; 0 when it is not a whole number of them."""
    count, rest = divmod(sequences, pipeline_of(run).sequences)
    return 0 if rest else count


def _activation_spec(run: RunSpec, microbatches: int, length: int = 0) -> TensorSpec:
    pipeline = pipeline_of(run)
    model = pipeline.model
    link = model.link
    width = model.width if link is None else link.width
    return TensorSpec(
        model.dtype, (microbatches * pipeline.sequences, length or model.context, width)
    )
