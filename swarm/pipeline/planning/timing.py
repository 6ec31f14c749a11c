"""The traffic and duration of one pipeline step. Does not import torch.

The first microbatch passes through all stages and links in turn. The others follow at the pace of
the busiest one, and the step ends with the all-reduce and the commit.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from dataclasses import dataclass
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
    StepLoad,
    StepTime,
    replicas_by_part,
)

_COMMIT_ROUND_TRIPS: Final = 2.5
_COPY_BYTES_PER_PARAMETER: Final = 12
"""An exact copy has the parameter and AdamW's two moments."""
_COMPACT_BYTES_PER_PARAMETER: Final = 4
"""A copy that would take long has no more than the parameter."""


@dataclass(frozen=True, slots=True)
class Hosts:
    """The machines of one stage."""

    count: int
    samples_per_s: float
    """Of an average one."""
    upload_bytes_s: float
    """Of the slowest link."""


def stage_costs(run: RunSpec) -> tuple[float, ...]:
    """Return each stage's computation, measured in layers."""
    pipeline = pipeline_of(run)
    return tuple(cost_of(pipeline.model, stage_cut(run, s)) for s in range(pipeline.stages))


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Like `load_of`, if all these nodes host stages."""
    return load_of(run, replicas_by_part(stage_costs(run), nodes))


def step_time(run: RunSpec, nodes: int, rates: Sequence[float], upload_bytes_s: float) -> StepTime:
    """Like `step_time_of`, if all these nodes host stages.

    Args:
      rates: One host's samples per second at each stage.
    """
    stages = zip(replicas_by_part([1 / rate for rate in rates], nodes), rates, strict=True)
    return step_time_of(run, [Hosts(count, rate, upload_bytes_s) for count, rate in stages])


def load_of(run: RunSpec, replicas: Sequence[int]) -> StepLoad:
    """Return the load of one step on the busiest node, given each stage's number of hosts."""
    return StepLoad(
        samples=run.training.batch,
        sent_bytes=max(pushed_bytes(run, replicas)),
        waited_bytes=max(_reduced_bytes(run, replicas)),
    )


def pushed_bytes(run: RunSpec, replicas: Sequence[int]) -> list[float]:
    """Return the activations and their gradients that one host of each stage uploads in a step."""
    step_bytes = pipeline_of(run).microbatches * _tensor_bytes(run)
    return [step_bytes * uploads for uploads in _uploads(run, replicas)]


def step_time_of(run: RunSpec, stages: Sequence[Hosts]) -> StepTime:
    """Forecast a step."""
    pipeline = pipeline_of(run)
    passes_s = [pipeline.samples / hosts.samples_per_s for hosts in stages]
    replicas = [hosts.count for hosts in stages]
    links = [hosts.upload_bytes_s for hosts in stages]
    nodes = sum(replicas)
    tensor_bytes = _tensor_bytes(run) / (1 - LINK_SHARE * pipeline.copies)
    uploads = _uploads(run, replicas)

    queues_s = {}
    path_s = sum(passes_s)
    for stage, hosts in enumerate(replicas):
        tensor_s = tensor_bytes / links[stage]
        queued = max(0, pipeline.microbatches - hosts)
        queues_s[f"the computation of stage {stage}"] = queued * passes_s[stage] / hosts
        queues_s[f"the upload link of stage {stage}"] = queued * uploads[stage] * tensor_s
        path_s += hosts * uploads[stage] * tensor_s
    busiest = max(queues_s, key=queues_s.__getitem__)

    round_trips = 2 * (pipeline.stages - 1) + _COMMIT_ROUND_TRIPS if nodes > 1 else 0
    parts_s = {
        busiest: queues_s[busiest],
        "too few microbatches to fill the stages": path_s,
        "the all-reduce between replicas": max(
            map(operator.truediv, _reduced_bytes(run, replicas), links)
        ),
        "network latency": round_trips * ASSUMED_ROUND_TRIP_S,
    }
    seconds = sum(parts_s.values())
    return StepTime(
        seconds=seconds,
        utilization=pipeline.microbatches * sum(passes_s) / (sum(replicas) * seconds),
        limit=max(parts_s, key=parts_s.__getitem__),
        background_bytes_s=_copied_bytes_s(run, nodes, seconds, min(links)),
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


def _reduced_bytes(run: RunSpec, replicas: Sequence[int]) -> list[float]:
    """Return what one host of each stage uploads in its all-reduce."""
    return [2 * (hosts - 1) / hosts * gradient_bytes(run, s) for s, hosts in enumerate(replicas)]


def gradient_bytes(run: RunSpec, stage: int) -> int:
    if (model := run.model.transformer) is None:
        return 0
    return DTYPE_BYTES[model.dtype] * footprint.trained_parameters(model, stage_cut(run, stage))
