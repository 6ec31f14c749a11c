"""The traffic and duration of a step with remote experts. Does not import torch.

Every node trains and hosts an equal share of the experts, and the routing is balanced.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from murmura.moe.planning.forecast import expert_count, expert_parameters, trunk_parameters
from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.gossip.trust import probe_rows, tested_models, tested_steps
from murmura.protocols.member.roles import saved_share
from murmura.protocols.moe.settings import MoeSpec, sizes_of
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.activations import BLOCK
from murmura.swarm.gossip.timing import Pace
from murmura.swarm.inputs.models.footprint import optimizer_vectors
from murmura.swarm.runtime.planning.estimates import (
    ASSUMED_ROUND_TRIP_S,
    LOCAL_BYTES_S,
    Estimate,
    MemberSpeed,
    StepLoad,
    StepTime,
)
from murmura.swarm.runtime.planning.sample_cost import token_flops, work_tokens

_TRANSPORT_BYTES_S: Final = 480e6
"""What a node sends at most on any link, from `benchmarks.transport` on a 2 GHz Xeon."""
_CPU_CODEC_S: Final = {"bfloat16": 4e-9, "int8": 7.5e-9, "int4": 50e-9}
"""To encode and decode a value on one core of that CPU."""
_GPU_CODEC_S: Final = {"bfloat16": 0.32e-9, "int8": 0.22e-9, "int4": 0.36e-9}
"""Likewise with the copies to and from a GPU, from a trace of a simulated RTX 4090."""
_CPU_FLOPS_MAX: Final = 2e12
"""A member that trains faster is taken to have a GPU."""
_TRANSFERS: Final = 5
"""Of a row: the input and the output, then the input again (unless it is kept) and both gradients."""
_FORWARD_TRANSFERS: Final = 2
_CALL_S: Final = 0.005
"""The CPU time of both ends of a call besides the arithmetic, as measured with 500 rows."""
_EXPERT_S: Final = 0.0015
"""What each expert of a call adds to that."""
_LOCAL_ROUND_TRIP_S: Final = 0.001
_BACKUP_SHARE_MAX: Final = 0.5
"""Backups that do not fit share the link with the calls, and become less frequent."""


def estimate(run: RunSpec, nodes: int, speed: MemberSpeed) -> Estimate:
    """Estimate a run with remote experts on this many members."""
    spec = run.settings(MoeSpec)

    def step_of(hosts: int) -> StepTime:
        rates = speed.part_rates
        return step_time(run, hosts, rates, speed.upload_bytes_s, overhead_s=speed.overhead_s)

    hosts = min(nodes, spec.nodes_to_start) if spec.spares else nodes
    while hosts < nodes and saved_share(step_of(hosts).seconds, step_of(hosts + 1).seconds):
        hosts += 1
    found = Estimate.of_steps(run, hosts, speed, load(run, hosts), step_of(hosts))
    return replace(found, active_nodes=hosts if spec.spares else None)


def joiner_saves(run: RunSpec, nodes: int, rate: float, upload_bytes_s: float) -> float:
    """Return the share of a step's time that a further member on this link saves; 0 on a tie.

    Args:
      rate: a member's samples per second. In a group it includes waiting, which is then assumed to stay.
    """
    present_s = _pace(run, nodes).samples / (nodes * rate)
    return saved_share(present_s, step_time(run, nodes + 1, [rate], upload_bytes_s).seconds)


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return the cost of one step of the run, without the backups, which follow the clock."""
    pace = _pace(run, nodes)
    return StepLoad(samples=pace.samples, sent_bytes=_call_bytes(pace) * pace.local_steps_per_step)


def step_time(
    run: RunSpec,
    nodes: int,
    rates: Sequence[float],
    upload_bytes_s: float,
    *,
    overhead_s: float = 0.0,
) -> StepTime:
    """Forecast a step from one machine's samples per second with the whole model.

    Args:
      overhead_s: the part of that machine's step that does not depend on the batch. With 0, the
        speed is a sustained one, which is taken to include the handling of calls.
    """
    spec = run.settings(MoeSpec)
    model = sizes_of(run)
    pace = _pace(run, nodes)
    sent_bytes_s = min(upload_bytes_s, _TRANSPORT_BYTES_S)
    backup_bytes_s = min(_backup_bytes_s(run, nodes), _BACKUP_SHARE_MAX * sent_bytes_s)
    free_bytes_s = sent_bytes_s - backup_bytes_s
    in_flight = min(spec.microbatches, pace.local_batch) if model.has_tokenizer else 1
    compute_s = _compute_s(pace, rates[0], overhead_s)
    experts = math.prod(spec.grid)
    layer_s = min(nodes, experts) * _CALL_S + experts * _EXPERT_S
    codec_s, gpu_codec_s = _codec_s(pace, rates[0])
    busy_s = compute_s + gpu_codec_s
    busy_s += 2 * model.layers * in_flight * layer_s if overhead_s else 0.0
    sending_s = _call_bytes(pace) / free_bytes_s
    calls_s = max(sending_s, codec_s)
    interval = pace.interval(busy_s + calls_s, free_bytes_s)
    pushed = pace.push_bytes / interval + pace.once_bytes / pace.local_steps
    link_s = sending_s + pushed / free_bytes_s
    round_trip_s = _LOCAL_ROUND_TRIP_S if upload_bytes_s >= LOCAL_BYTES_S else ASSUMED_ROUND_TRIP_S
    latency_s = 2 * model.layers * round_trip_s if nodes > 1 else 0.0
    path_s = (busy_s + calls_s) / in_flight + latency_s
    step_s = max(busy_s, link_s, codec_s, path_s, spec.batch_every_s)
    link = "the upload link: remote experts need a fast network"
    if sent_bytes_s < upload_bytes_s:
        link = f"the transport, which sends at most about {8e-9 * sent_bytes_s:.0f} Gbit/s"
    parts_s = {
        "their own speed": busy_s,
        link: link_s,
        "encoding the experts' rows on the CPU": codec_s,
        "network latency: remote experts need a local network": latency_s,
    }
    return StepTime(
        seconds=step_s * pace.local_steps_per_step,
        utilization=compute_s / step_s,
        limit=max(parts_s, key=parts_s.__getitem__),
        background_bytes_s=backup_bytes_s + pushed / step_s,
        efficiency=pace.efficiency(interval),
    )


def sample_rate(run: RunSpec, rows_per_s: float) -> float:
    """Extrapolate from one expert's speed to the whole model's, by their parameters."""
    rows = work_tokens(run, staged=False) * sizes_of(run).layers * run.settings(MoeSpec).k
    return rows_per_s / rows * _expert_share(run)


def _pace(run: RunSpec, nodes: int) -> Pace:
    spec = run.settings(MoeSpec)
    trunk = trunk_parameters(sizes_of(run), spec)
    return Pace(run=run, spec=spec.averaging(), parameters=trunk, nodes=nodes)


def _compute_s(pace: Pace, samples_per_s: float, overhead_s: float) -> float:
    """Return a node's time in a local step for passes, checks and optimizers, without validation."""
    run = pace.run
    spec = run.settings(MoeSpec)
    model = sizes_of(run)
    step_s = run.training.batch / samples_per_s
    overhead_s = min(overhead_s, step_s)
    # A host repeats a forward pass if another trainer has made the expert step since.
    repeated = 1 - 1 / pace.nodes if _keeps_activations(run) else 1.0
    forward = pace.local_batch * repeated * _expert_share(run)
    forward += _checked_samples(pace) / pace.local_steps
    batches = (pace.local_batch + forward / 3) / run.training.batch
    experts = expert_count(run) * expert_parameters(model, spec)
    stepped = pace.parameters + experts * pace.local_batch / run.training.batch
    return batches * (step_s - overhead_s) + overhead_s * stepped / (pace.parameters + experts)


def _keeps_activations(run: RunSpec) -> bool:
    return run.model.has_tokenizer and run.settings(MoeSpec).keep_activations


def _expert_share(run: RunSpec) -> float:
    """Return the experts' share of a token's computation."""
    spec = run.settings(MoeSpec)
    model = sizes_of(run)
    active = model.layers * spec.k * expert_parameters(model, spec)
    return active / (active + trunk_parameters(model, spec))


def _codec_s(pace: Pace, samples_per_s: float) -> tuple[float, float]:
    """Return the time that rows take in a local step on the codec thread, and on a GPU."""
    model = sizes_of(pace.run)
    if not model.has_tokenizer:
        return 0.0, 0.0
    coding = pace.run.settings(MoeSpec).activations
    values = _sent_rows(pace) * model.width
    if samples_per_s * work_tokens(pace.run, staged=False) * token_flops(model) > _CPU_FLOPS_MAX:
        return 0.0, values * _GPU_CODEC_S[coding]
    return values * _CPU_CODEC_S[coding] / 2, 0.0  # a host's half is on its compute thread


def _call_bytes(pace: Pace) -> float:
    """Return what a node uploads in a local step, as a trainer and as a host."""
    model = sizes_of(pace.run)
    coding = pace.run.settings(MoeSpec).activations if model.has_tokenizer else model.dtype
    if coding == "int4":  # whole blocks, with a size and a gain
        return _sent_rows(pace) * (math.ceil(model.width / BLOCK) * BLOCK / 2 + 4)
    value_bytes = 1 + 4 / BLOCK if coding == "int8" else DTYPE_BYTES[coding]
    return _sent_rows(pace) * model.width * value_bytes


def _sent_rows(pace: Pace) -> float:
    """Return the rows of that upload. The node receives as many."""
    spec = pace.run.settings(MoeSpec)
    model = sizes_of(pace.run)
    if model.has_tokenizer:  # a row goes once to each host that has one of its experts
        experts = math.prod(spec.grid)
        hosts = min(pace.nodes, experts)
        elsewhere = experts - experts / hosts
        missed = math.prod(max(0.0, elsewhere - i) / (experts - i) for i in range(spec.k))
        copies = hosts * (1 - missed)
    else:
        challengers = spec.compete_share * spec.compete_challengers * (spec.router == "compete")
        copies = spec.k + challengers
    rows = work_tokens(pace.run, staged=False) * model.layers * copies
    scored = (_validated_samples(pace) + _checked_samples(pace)) / pace.local_steps
    per_row = _TRANSFERS - _keeps_activations(pace.run)
    transfers = per_row * pace.local_batch + _FORWARD_TRANSFERS * scored
    return transfers * rows * (1 - 1 / pace.nodes)


def _validated_samples(pace: Pace) -> float:
    """Return the samples on which a node validates during the whole run."""
    training = pace.run.training
    steps = pace.local_steps * pace.local_batch / training.batch
    evaluations = 1 + steps / training.evaluate_every if training.evaluate_every else 0
    return evaluations * training.evaluation_samples


def _checked_samples(pace: Pace) -> float:
    """Return those on which it tests its own steps and the others' trunks."""
    trunks = 1 + pace.spec.neighbours_among(pace.nodes)
    probe = min(pace.run.training.batch, probe_rows(pace.run.model.context))
    screened = trunks * probe * tested_models(pace.local_steps / pace.spec.batches)
    gains = 2 * pace.local_batch * tested_steps(pace.local_steps) if pace.spec.recipe else 0
    return screened + gains


def _backup_bytes_s(run: RunSpec, nodes: int) -> float:
    """A backup has zeros in place of Muon's second moment, because earlier releases expect it."""
    spec = run.settings(MoeSpec)
    hosted = expert_count(run) / nodes * expert_parameters(sizes_of(run), spec)
    state = hosted * DTYPE_BYTES[run.model.dtype] * (1 + optimizer_vectors(run.optimizer))
    return min(spec.keepers, nodes - 1) * state / spec.snapshot_every_s
