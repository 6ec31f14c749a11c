"""Torch-free forecasts of the traffic and speed of peers that push their models to neighbours."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.frames import DTYPE_BYTES
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.learning.recipes import RECIPES
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.planning.estimates import Estimate, MemberSpeed, Scaling, StepLoad
from murmura.swarm.whole_model.forecast import trained_numbers

_DIFFERENCE_BYTES: Final = {"int8": 1 + 4 / 1024, "e3m0": 0.5 + 1 / 128}
"""Per parameter, with the scales."""
_FIRST_PUSH_BYTES: Final = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Pace:
    """The work of each of `nodes` equal members that average `parameters` by gossip."""

    run: RunSpec
    spec: GossipSpec
    parameters: int
    nodes: int

    @classmethod
    def of(cls, run: RunSpec, nodes: int) -> Pace:
        spec = run.settings(GossipSpec)
        return cls(run=run, spec=spec, parameters=trained_numbers(run), nodes=nodes)

    @property
    def samples(self) -> int:
        """What all members train in one step of the run."""
        return self.run.training.batch * (1 if self.spec.recipe else self.nodes)

    @property
    def local_batch(self) -> int:
        return max(1, round(self.samples / self.nodes))

    @property
    def local_steps_per_step(self) -> float:
        return self.samples / (self.nodes * self.local_batch)

    @property
    def local_steps(self) -> float:
        return max(1, self.run.training.steps - self.run.first_step) * self.local_steps_per_step

    @property
    def model_bytes(self) -> int:
        return self.parameters * DTYPE_BYTES[self.run.model.dtype]

    @property
    def push_bytes(self) -> float:
        """What a member uploads to push once to each neighbour."""
        size = _DIFFERENCE_BYTES.get(self.spec.codec, DTYPE_BYTES[self.run.model.dtype])
        return (
            size * self.parameters * self.spec.push_share * self.spec.neighbours_among(self.nodes)
        )

    @property
    def once_bytes(self) -> float:
        """Its further upload for the first push, and its share of serving the final model."""
        first = _FIRST_PUSH_BYTES * self.parameters * self.spec.neighbours_among(self.nodes)
        final = self.model_bytes * (self.nodes - 1) / self.nodes
        return first * self.spec.compresses + final * self.spec.one_model

    def interval(self, step_s: float, upload_bytes_s: float) -> float:
        """Return the local steps between two pushes, if each takes `step_s`."""
        link_s = self.push_bytes / upload_bytes_s / (self.spec.link_share or 1.0)
        return max(self.spec.batches, link_s / step_s)

    def efficiency(self, interval: float) -> float:
        """Return what a sample teaches, relative to one machine. It assumes that a push is as good
        as a collective round. At worst, members learn nothing from each other.
        """
        if not self.spec.recipe:
            return 1.0
        drift = RECIPES[self.spec.recipe].drift(self.nodes, self.local_steps / interval)
        return max(1 / self.nodes, 1 / (1 + drift))


def estimate(run: RunSpec, nodes: int, speed: MemberSpeed) -> Estimate:
    """Estimate a gossip run on this many members."""
    if run.settings(GossipSpec).recipe:
        return replace(Estimate.of_shared_work(scaling(run, nodes, speed)), active_nodes=None)
    return Estimate.of_steps(run, nodes, speed, load(run, nodes))


def load(run: RunSpec, nodes: int) -> StepLoad:
    """Return the cost of one step on `nodes` nodes."""
    pace = Pace.of(run, nodes)
    return StepLoad(
        samples=pace.samples,
        sent_bytes=pace.local_steps_per_step * pace.push_bytes / pace.spec.batches,
        may_skip=True,
        link_share=pace.spec.link_share or 1.0,
    )


def scaling(run: RunSpec, nodes: int, machine: MemberSpeed) -> Scaling:
    """Forecast a run that has a recipe, up to its final model."""
    pace = Pace.of(run, nodes)
    upload_bytes_s = machine.upload_bytes_s
    step_s = max(machine.step_s(pace.local_batch), pace.spec.batch_every_s)
    interval = min(pace.local_steps, pace.interval(step_s, upload_bytes_s))
    training_s = pace.local_steps * step_s
    sent = pace.once_bytes + pace.push_bytes * pace.local_steps / interval
    final_bytes = pace.push_bytes + pace.model_bytes * pace.spec.neighbours_among(nodes)
    seconds = max(training_s + final_bytes / upload_bytes_s, sent / upload_bytes_s)
    rate = nodes * pace.local_batch * pace.local_steps / seconds
    alone = run.training.batch / machine.step_s(run.training.batch)
    return Scaling(
        nodes=nodes,
        active_nodes=nodes,
        samples_per_second=rate,
        seconds=seconds,
        speedup=pace.efficiency(interval) * rate / alone,
        local_batch=pace.local_batch,
        round_seconds=interval * step_s,
        sent_bytes_per_second=sent / seconds,
        utilization=training_s / seconds,
        join_seconds=pace.model_bytes / max(upload_bytes_s - sent / seconds, upload_bytes_s / 2),
    )
