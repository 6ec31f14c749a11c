"""A mode's estimate of a run's time and traffic, and the values that it is made from."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final, TypeAlias

from murmura.protocols.run import RunSpec

ASSUMED_MEMBERS: Final = 3
ASSUMED_UPLOAD_BYTES_S: Final = 20e6 / 8
ASSUMED_ROUND_TRIP_S: Final = 0.05
"""Forecasts assume homes on one continent. No running protocol depends on these three values."""
LOCAL_BYTES_S: Final = 1e9 / 8
"""A link of this speed is taken to be a local network."""


@dataclass(frozen=True, slots=True)
class MemberSpeed:
    """One member's speed on a run. With the whole model, n samples take `overhead_s + n * sample_s`."""

    sample_s: float
    overhead_s: float
    upload_bytes_s: float
    part_rates: tuple[float, ...] = ()
    """Samples per second on each part that a sample passes through, at the run's batch size."""

    def step_s(self, samples: int) -> float:
        return self.overhead_s + samples * self.sample_s


@dataclass(frozen=True, slots=True, kw_only=True)
class StepLoad:
    """The cost of one step on identical machines."""

    samples: int
    """Samples trained in the step, summed over all nodes."""
    sent_bytes: float = 0.0
    """Bytes sent per node, overlapped with computation."""
    waited_bytes: float = 0.0
    """Bytes sent per node while computation is blocked."""
    waited_s: float = 0.0
    """Additional time spent waiting for other nodes, or for the host."""
    codec_s: float = 0.0
    """The time to encode and decode those bytes. Their transfer takes at least as long."""
    may_skip: bool = False
    """Whether data that exceeds the bandwidth is dropped. Otherwise the step waits for it."""
    link_share: float = 1.0
    """The share of the bandwidth that a node uses at most."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StepTime:
    """The duration of a step whose parts wait for each other."""

    seconds: float
    utilization: float
    """The share of it in which an average node computes."""
    limit: str
    """What takes the most time. It completes "limited by"."""
    background_bytes_s: float = 0.0
    """What a node sends besides the step's `StepLoad`."""
    efficiency: float = 1.0
    """What a sample teaches, relative to one machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scaling:
    """Predicted performance of a run whose work is split across identical machines."""

    nodes: int
    active_nodes: int
    """The others are on standby."""
    samples_per_second: float
    seconds: float
    speedup: float
    """Speedup in time to the same loss over one machine without rounds; 1 for one active node."""
    local_batch: int
    round_seconds: float
    sent_bytes_per_second: float
    utilization: float = 1.0
    """The share of a round in which a machine trains."""
    host_seconds: float = 0.0
    """The part of a round in which host work blocks training."""
    join_seconds: float | None = None
    """Until a further machine trains; None if it cannot catch up with rounds of this length."""


@dataclass(frozen=True, slots=True)
class MethodChoice:
    """The outer method that suits a run's members, and the forecast with it."""

    name: str
    forecast: Scaling
    link_too_slow: bool
    """The bandwidth alone keeps the default method from using a second machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Estimate:
    """The time and traffic of a run on several members. None marks what a mode does not estimate."""

    samples_per_second: float
    """The total over all members."""
    seconds: float
    """The time to complete the run."""
    sent_bytes_per_second: float
    """Per member."""
    join_seconds: float | None = None
    """The time until a further member trains; also None if it cannot catch up."""
    active_nodes: int | None = None
    """The members that train, if the mode makes spares of the others."""
    step: StepTime | None = None
    """The details of a step, if its parts wait for each other."""
    scaling: Scaling | None = None
    """The details of a round, if members share the run's work."""

    @classmethod
    def of_steps(
        cls,
        run: RunSpec,
        nodes: int,
        speed: MemberSpeed,
        load: StepLoad,
        step: StepTime | None = None,
    ) -> Estimate:
        """Estimate a run of equal steps. Without `step`, their duration follows from `load`."""
        step_s = step.seconds if step else _step_s(load, nodes, speed)
        sent_bytes_s = (load.sent_bytes + load.waited_bytes) / step_s
        sent_bytes_s += step.background_bytes_s if step else 0.0
        return cls(
            samples_per_second=load.samples / step_s,
            seconds=(run.training.steps - run.first_step) * step_s,
            sent_bytes_per_second=min(sent_bytes_s, load.link_share * speed.upload_bytes_s),
            step=step,
        )

    @classmethod
    def of_shared_work(cls, scaling: Scaling) -> Estimate:
        """Estimate a run whose batches and rounds adapt to its members."""
        return cls(
            samples_per_second=scaling.samples_per_second,
            seconds=scaling.seconds,
            sent_bytes_per_second=scaling.sent_bytes_per_second,
            join_seconds=scaling.join_seconds,
            active_nodes=scaling.active_nodes,
            scaling=scaling,
        )


Estimator: TypeAlias = Callable[[RunSpec, int, MemberSpeed], Estimate]
"""Estimates a run on N members."""


def replicas_by_part(costs: Sequence[float], nodes: int) -> list[int]:
    """Give each part of a model one node, and each further node to the slowest part."""
    replicas = [1] * len(costs)
    for _ in range(nodes - len(costs)):
        replicas[max(range(len(costs)), key=lambda part: costs[part] / replicas[part])] += 1
    return replicas


def _step_s(load: StepLoad, nodes: int, speed: MemberSpeed) -> float:
    def transfer_s(byte_count: float) -> float:
        return max(byte_count / speed.upload_bytes_s, load.codec_s) if byte_count else 0.0

    costs_s = [1 / rate for rate in speed.part_rates] or [speed.sample_s]
    parts = zip(costs_s, replicas_by_part(costs_s, nodes), strict=True)
    computes_s = load.samples * max(cost_s / replicas for cost_s, replicas in parts)
    sends_s = 0.0 if load.may_skip else transfer_s(load.sent_bytes)
    return max(computes_s, sends_s) + transfer_s(load.waited_bytes) + load.waited_s
