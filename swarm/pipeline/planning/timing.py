"""The traffic and duration of one pipeline step. Does not import torch.

The first microbatch passes through all stages and links in turn. The others follow at the pace of
the busiest one, and the step ends with the all-reduce and the commit.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.pipeline.copies.pacing import LINK_SHARE
from murmura.protocols.pipeline.copies.rounds import INTERVAL_S
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.models import footprint
from murmura.swarm.inputs.models.cut import cost_of
from murmura.swarm.pipeline.transfer.shapes import as_sent, output_spec, stage_cut
from murmura.swarm.runtime.planning.estimates import (
    ASSUMED_ROUND_TRIP_S,
    Estimate,
    MemberSpeed,
    StepLoad,
    StepTime,
    replicas_by_part,
)

_COMMIT_ROUND_TRIPS: Final = 2.5
_COPY_BYTES_PER_PARAMETER: Final = 12
"""An exact copy has the parameter and AdamW's two moments."""
_COMPACT_BYTES_PER_PARAMETER: Final = 4
"""A copy that would take long has no more than the parameter."""


def stage_costs(run: RunSpec) -> tuple[float, ...]:
    """Return each stage's computation, measured in layers."""
    pipeline = pipeline_of(run)
    return tuple(cost_of(pipeline.model, stage_cut(run, s)) for s in range(pipeline.stages))


def estimate(run: RunSpec, nodes: int, speed: MemberSpeed) -> Estimate:
    """Estimate a pipeline on this many members."""
    step = step_time(run, nodes, speed.part_rates, speed.upload_bytes_s)
    return Estimate.of_steps(run, nodes, speed, load(run, nodes), step)


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return the load of one step on the busiest of this many nodes."""
    replicas = replicas_by_part(stage_costs(run), nodes)
    return StepLoad(
        samples=run.training.batch,
        sent_bytes=pipeline_of(run).microbatches
        * _tensor_bytes(run)
        * max(_uploads(run, replicas)),
        waited_bytes=_reduced_bytes(run, replicas),
    )


def step_time(run: RunSpec, nodes: int, rates: Sequence[float], upload_bytes_s: float) -> StepTime:
    """Forecast a step.

    Args:
      rates: One host's samples per second at each stage.
    """
    pipeline = pipeline_of(run)
    passes_s = [pipeline.samples / rate for rate in rates]
    replicas = replicas_by_part(passes_s, nodes)
    tensor_s = _tensor_bytes(run) / (upload_bytes_s * (1 - LINK_SHARE * pipeline.copies))
    uploads = _uploads(run, replicas)

    queues_s = {}
    path_s = sum(passes_s)
    for stage, hosts in enumerate(replicas):
        queued = max(0, pipeline.microbatches - hosts)
        queues_s[f"the computation of stage {stage}"] = queued * passes_s[stage] / hosts
        queues_s[f"the upload link of stage {stage}"] = queued * uploads[stage] * tensor_s
        path_s += hosts * uploads[stage] * tensor_s
    busiest = max(queues_s, key=queues_s.__getitem__)

    round_trips = 2 * (pipeline.stages - 1) + _COMMIT_ROUND_TRIPS if nodes > 1 else 0
    parts_s = {
        busiest: queues_s[busiest],
        "too few microbatches to fill the stages": path_s,
        "the all-reduce between replicas": _reduced_bytes(run, replicas) / upload_bytes_s,
        "network latency": round_trips * ASSUMED_ROUND_TRIP_S,
    }
    seconds = sum(parts_s.values())
    return StepTime(
        seconds=seconds,
        utilization=pipeline.microbatches * sum(passes_s) / (sum(replicas) * seconds),
        limit=max(parts_s, key=parts_s.__getitem__),
        background_bytes_s=_copied_bytes_s(run, nodes, seconds, upload_bytes_s),
    )


def copy_round_s(run: RunSpec, upload_bytes_s: float) -> float:
    """Return the time in which a host uploads a copy of its stage, within its share of the link."""
    return _COMPACT_BYTES_PER_PARAMETER * _copied_parameters(run) / (LINK_SHARE * upload_bytes_s)


def _copied_bytes_s(run: RunSpec, nodes: int, step_s: float, upload_bytes_s: float) -> float:
    """Return the rate at which an average node uploads copies of its stage."""
    if not pipeline_of(run).copies or nodes == 1:
        return 0.0
    link_bytes_s = run.settings(PipelineSpec).link_bytes_per_s(upload_bytes_s) or upload_bytes_s
    round_bytes = _COPY_BYTES_PER_PARAMETER * _copied_parameters(run)
    return min(round_bytes / max(INTERVAL_S, step_s), LINK_SHARE * link_bytes_s)


def _copied_parameters(run: RunSpec) -> float:
    if (model := run.model.transformer) is None:
        return 0.0
    stages = pipeline_of(run).stages
    trained = footprint.trained_parameters(model, footprint.whole(model))
    return trained * (stages - 1) / stages


def _tensor_bytes(run: RunSpec) -> int:
    """Return the size on the wire of an average microbatch's activations, or of their gradient."""
    if pipeline_of(run).stages == 1:
        return 0
    length = round(run.data.example_tokens or 0) if run.has_examples else 0
    length = run.objective.staged_tokens(length or run.model.context)
    length *= pipeline_of(run).packed_samples or 1
    return sum(spec.byte_count for spec in as_sent(run, output_spec(run, 0, 1, length)))


def _uploads(run: RunSpec, replicas: Sequence[int]) -> list[float]:
    """Return the tensors that one host of each stage uploads, per microbatch of the run.

    A stage sends one to each adjacent stage. Without `direct`, they go to the trainer, which passes
    them on, and also repeats the input of each middle stage for its backward pass.
    """
    last = len(replicas) - 1
    results = [((stage > 0) + (stage < last)) / hosts for stage, hosts in enumerate(replicas)]
    if pipeline_of(run).direct or not last:
        return results
    nodes = sum(replicas)
    as_trainer = (3 * last - 1) / nodes
    remote_share = (nodes - 1) / nodes
    return [(own + as_trainer) * remote_share for own in results]


def _reduced_bytes(run: RunSpec, replicas: Sequence[int]) -> float:
    """Return the most that a node uploads in its stage's all-reduce."""
    model = run.model.transformer
    if model is None:
        return 0.0
    return DTYPE_BYTES[model.dtype] * max(
        2 * (hosts - 1) / hosts * footprint.trained_parameters(model, stage_cut(run, stage))
        for stage, hosts in enumerate(replicas)
    )
