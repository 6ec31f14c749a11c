"""Forecasts of a collective run's traffic and speed. Does not import torch."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Final

from murmura.protocols.collective.forecast import Group, trainers_needed
from murmura.protocols.collective.planner import STANDBY_GAIN
from murmura.protocols.collective.recipe import (
    ROUNDS_MIN,
    Budget,
    Cost,
    Setup,
    alone_stretch,
    best_setup,
)
from murmura.protocols.collective.settings import CollectiveSpec, budget_of
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.host_work import blocking_seconds, codec_seconds, join_seconds
from murmura.swarm.runtime.planning.estimates import (
    Estimate,
    MemberSpeed,
    MethodChoice,
    Scaling,
    StepLoad,
)
from murmura.swarm.whole_model.forecast import trained_numbers

_BYTES_PER_PARAMETER: Final = {
    "float32": (4.0, 4.0),
    "float16": (2.0, 2.0),
    "bfloat16": (2.0, 2.0),
    "int8": (1.0, 1.0),
    "e3m0": (0.5, 1.0),
}
"""By codec: for a proposal sent to the shard's owner, and for the mean sent back."""
_GAIN_MIN: Final = 1.1
"""Lion was measured on one small model, so it replaces the default only above this gain."""
_ROUND_HOPS: Final = 9
"""Messages in sequence: Join, Form, Agree, Begin, the parts, their means, Have, and two for the vote."""
_GATHER_S: Final = 1.0
"""A group forms as soon as all have arrived, so equal machines never wait for a longer timeout."""


def estimate(run: RunSpec, nodes: int, speed: MemberSpeed) -> Estimate:
    """Estimate a collective run on this many members."""
    if run.settings(CollectiveSpec).recipe:
        return Estimate.of_shared_work(scaling(run, nodes, speed))
    step = load(run, nodes)
    found = Estimate.of_steps(run, nodes, speed, step)
    step_s = step.samples / found.samples_per_second
    return replace(found, join_seconds=joining(run, nodes, step_s, speed.upload_bytes_s))


def round_bytes(run: RunSpec, nodes: int) -> float:
    """Return what each node uploads to average the whole model once."""
    spec = run.settings(CollectiveSpec)
    if spec.traits.gathers:
        return spec.local_steps * (nodes - 1)
    per_parameter = spec.traits.bytes_per_parameter or sum(_BYTES_PER_PARAMETER[spec.codec])
    return trained_numbers(run) * per_parameter * (nodes - 1) / nodes


def link_seconds(run: RunSpec, nodes: int, upload_bytes_s: float, latency_s: float = 0.05) -> float:
    """Return how long one average takes on links with this one-way latency."""
    hops = _ROUND_HOPS if nodes > 1 else 0
    return round_bytes(run, nodes) / upload_bytes_s + hops * latency_s


def exchange_seconds(run: RunSpec, upload_bytes_s: float, latency_s: float = 0.05) -> float:
    """Return `Joiner.exchange_s`: twice the time of a pair's average."""
    return 2 * max(link_seconds(run, 2, upload_bytes_s, latency_s), codec_seconds(run, 2))


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return what a local step asks of the nodes."""
    spec = run.settings(CollectiveSpec)
    sent = round_bytes(run, nodes) / spec.local_steps
    samples = nodes * run.training.batch
    blocking_s = blocking_seconds(run) / spec.local_steps
    codec_s = codec_seconds(run, nodes) / spec.local_steps
    if spec.overlap_steps or nodes == 1:
        return StepLoad(samples=samples, sent_bytes=sent, waited_s=blocking_s, codec_s=codec_s)
    gather_s = min(spec.gather_floor_s, _GATHER_S)
    waited_s = blocking_s + gather_s * spec.fragments / spec.local_steps
    return StepLoad(samples=samples, waited_bytes=sent, waited_s=waited_s, codec_s=codec_s)


def joining(run: RunSpec, nodes: int, step_s: float, upload_bytes_s: float) -> float | None:
    """Return the time that a further node takes to join a run without a recipe."""
    round_s = step_s * run.settings(CollectiveSpec).local_steps
    return _join_seconds(run, nodes, round_s, upload_bytes_s)


def _join_seconds(run: RunSpec, nodes: int, round_s: float, upload_bytes_s: float) -> float | None:
    """Members serve a joining node with the bandwidth that their rounds leave. Its own link is no limit."""
    spec = run.settings(CollectiveSpec)
    if spec.traits.gathers:
        mean_bytes = float(spec.local_steps * nodes)
    elif both := spec.traits.bytes_per_parameter:
        mean_bytes = both / 2 * trained_numbers(run)
    else:
        mean_bytes = _BYTES_PER_PARAMETER[spec.codec][1] * trained_numbers(run)
    spare_bytes_s = nodes * (upload_bytes_s - round_bytes(run, nodes) / round_s)
    return join_seconds(
        run, nodes, mean_bytes=mean_bytes, round_s=round_s, download_bytes_s=spare_bytes_s
    )


def scaling(run: RunSpec, nodes: int, machine: MemberSpeed) -> Scaling:
    """Forecast a run that has a recipe, with the setup that its members would choose."""
    budget = budget_of(run)
    cost = Cost(machine.sample_s, machine.overhead_s)
    active = min(nodes, run.settings(CollectiveSpec).group_max)
    alone = best_setup(budget, (cost,), 0.0)
    link_s = max(link_seconds(run, active, machine.upload_bytes_s), codec_seconds(run, active))
    if budget.spares:
        active = trainers_needed(budget, Group((cost,) * active, link_s))
        link_s = max(link_seconds(run, active, machine.upload_bytes_s), codec_seconds(run, active))
    setup = best_setup(budget, (cost,) * active, link_s)
    if alone.useful_samples_per_s >= STANDBY_GAIN * setup.useful_samples_per_s:
        active = 1
        setup = alone
    if active == 1:
        setup = _stretched(budget, setup, blocking_seconds(run))
    round_s = setup.round_s + blocking_seconds(run)  # the members' planner does not count it
    rate = sum(setup.targets) / round_s
    efficiency = budget.recipe.calibration(active) * setup.efficiency
    useful = run.settings(CollectiveSpec).traits.efficiency * efficiency * rate
    return Scaling(
        nodes=nodes,
        active_nodes=active,
        samples_per_second=rate,
        seconds=(budget.steps - run.first_step) * budget.batch / rate,
        speedup=useful / alone.useful_samples_per_s if active > 1 else 1.0,
        local_batch=setup.batches[0],
        round_seconds=round_s,
        sent_bytes_per_second=round_bytes(run, active) / round_s,
        utilization=setup.compute_s / round_s,
        host_seconds=blocking_seconds(run),
        join_seconds=_join_seconds(run, active, round_s, machine.upload_bytes_s),
    )


def _stretched(budget: Budget, setup: Setup, host_s: float) -> Setup:
    """Return a lone peer's setup with the longer rounds that a large model gets."""
    (target,) = setup.targets
    factor = max(1, min(alone_stretch(setup, host_s), budget.samples // (ROUNDS_MIN * target)))
    seconds = factor * setup.compute_s
    return replace(setup, targets=(factor * target,), compute_s=seconds, round_s=seconds)


def best_method(run: RunSpec, nodes: int, machine: MemberSpeed) -> MethodChoice:
    """Return the built-in outer method that reaches a given loss soonest.

    If the link is too slow to share the run with the default, return the one that sends least.
    """

    def forecast(method: str) -> Scaling:
        return scaling(replace(run, table=replace(run.table, method=method)), nodes, machine)

    default = forecast("diloco")
    unlimited = scaling(run, nodes, replace(machine, upload_bytes_s=math.inf))
    is_too_slow = default.active_nodes == 1 < unlimited.active_nodes
    if not run.has_lean_experts:  # they exclude other methods
        lion = forecast("lion")
        if is_too_slow or lion.speedup > _GAIN_MIN * default.speedup:
            return MethodChoice("lion", lion, is_too_slow)
    return MethodChoice("diloco", default, is_too_slow)
