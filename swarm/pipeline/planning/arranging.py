"""The forecast that makes each machine a stage's host, a replica or a spare. Pure arithmetic.

The leader, `plan`, `status` and `amend --recut` all decide by `Arranger`.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, TypeAlias

from murmura.protocols.ids import PeerID
from murmura.protocols.member.roles import (
    Arrangement,
    best_arrangement,
    saved_share,
    seconds_with_joiner,
)
from murmura.protocols.owner.amendments.amendment import Recut
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import counted
from murmura.swarm.inputs.models.footprint import frozen_bytes
from murmura.swarm.pipeline.planning.machines import Machine, further_machine, present_cut
from murmura.swarm.pipeline.planning.recut import recuts
from murmura.swarm.pipeline.planning.timing import Hosts, gradient_bytes, stage_costs, step_time_of
from murmura.swarm.pipeline.transfer.shapes import stage_cut
from murmura.swarm.runtime.planning.estimates import StepTime

IDLE_SHARE: Final = 0.5
"""Downloads of files get this share of a host's idle link."""
SETTLE_S: Final = 60.0
"""Peers tend to join together, and should cause one recut."""
_SAVED_MIN: Final = 0.1
"""A recut or the replacement of a host must save this share of the time."""
_RESTART_S: Final = 60.0
_RECUT_VECTORS: Final = 4
"""The parameters, their two moments and the best model, which each new host downloads."""
_JOIN_VECTORS: Final = 5
"""A joining host takes its stage's state, and about two reduced gradients, from a host's link."""
_JOIN_S: Final = 5.0

Option: TypeAlias = Arrangement[Recut]


def recuts_itself(run: RunSpec) -> bool:
    table = run.settings(PipelineSpec)
    return table.auto_recut and table.hosts_wanted > 0 and run.model.lora is not None


def recut_pause_s(run: RunSpec, hosts: int, upload_bytes_s: float) -> float:
    """The owner's node gathers the trained state, and sends all of it to each other host."""
    vector = sum(gradient_bytes(run, stage) for stage in range(pipeline_of(run).stages))
    return _RESTART_S + hosts * _RECUT_VECTORS * vector / upload_bytes_s


def joiner_ready_s(run: RunSpec, upload_bytes_s: float) -> float:
    """Return the time in which a new machine starts, is measured and gets a stage's base weights."""
    stages = range(pipeline_of(run).stages)
    weights = 0.0
    if (model := run.model.transformer) is not None and model.directory is not None:
        weights = statistics.fmean(
            frozen_bytes(model, stage_cut(run, stage)) or gradient_bytes(run, stage)
            for stage in stages
        )
    return _RESTART_S + SETTLE_S * recuts_itself(run) + weights / (IDLE_SHARE * upload_bytes_s)


class Arranger:
    """Compares the ways to use some machines. Only `best_cut` allows a stage to lack a host.

    Args:
      step_s: The measured duration of a step; 0 to rely on the forecast alone.
    """

    def __init__(
        self, run: RunSpec, machines: Sequence[Machine], steps_left: int, step_s: float = 0.0
    ) -> None:
        self.present = present_cut(run, machines)
        self._run = run
        self._machines = {machine.peer: machine for machine in machines}
        self._steps_left = steps_left
        self._step_s = step_s if all(self.present.hosts) else 0.0
        self._hosts_wanted = run.settings(PipelineSpec).hosts_wanted
        self._runs = {self.present.layers: run}
        self._waiting_s = 0.0
        """The part of a measured step that the forecast does not explain."""
        if self._step_s:
            self._waiting_s = max(0.0, step_s - self.step(self.present).seconds)

    # --- decisions ---

    def best(self, *, may_recut: bool, planned: Recut | None = None) -> Option:
        """Return the arrangement with which the run ends soonest.

        Args:
          planned: The previous choice. Members are downloading for it, so it wins a tie.
        """
        present = self.option(self.present)
        best = best_arrangement([present, *map(self.option, self._other_hosts())])
        if may_recut:
            cuts = (c for c in recuts(self._run, self._all) if self._changes_stages(c))
            paying = [each for each in map(self.option, cuts) if _saves_enough(best, each)]
            best = best_arrangement([best, *paying])
        if planned is None or best == present or not self._is_like(planned, best):
            return best
        kept = self.option(planned)
        return best if saved_share(kept.cautious_s, best.cautious_s) else kept

    def best_cut(self, stages: int = 0) -> Recut:
        """Return the cut for a recut that is certain. Raises ValueError if there is none.

        Args:
          stages: 0 chooses their number.
        """
        layers = pipeline_of(self._run).model.layers
        most = min(len(self._machines), layers)
        members = counted(len(self._machines), "member")
        if max(1, stages) > most:
            raise ValueError(
                f"{members} and {layers} layers allow at most {counted(most, 'stage')}"
            )
        options = [
            # On a tie, replicas are safer than further stages.
            Arrangement(cut, len(cut.layers), self.step(cut).seconds)
            for cut in recuts(self._run, self._all, stages)
        ]
        if not options:
            raise ValueError(f"the model does not fit in the memory of {members}")
        return best_arrangement(options).layout

    def another_machine_saves(self, *, may_recut: bool) -> float:
        """Return the share of the remaining time that one more typical machine would save."""
        if self._hosts_wanted:
            before = self.best(may_recut=may_recut)
            after = self._with_further_machine().best(may_recut=may_recut)
        else:
            before, after = self.option(self.present), self._with_replica()
        present_s = before.seconds + before.pause_s
        ready_s = joiner_ready_s(self._run, further_machine(self._all).upload_bytes_s)
        grown_s = seconds_with_joiner(present_s, after.seconds, ready_s)
        return saved_share(present_s, grown_s + after.pause_s)

    # --- the forecast of one arrangement ---

    def run_with(self, cut: Recut) -> RunSpec:
        if cut.layers not in self._runs:
            table = self._run.settings(PipelineSpec).with_layers(cut.layers)
            self._runs[cut.layers] = replace(self._run, table=table)
        return self._runs[cut.layers]

    def step(self, cut: Recut) -> StepTime:
        run = self.run_with(cut)
        samples = pipeline_of(run).samples
        stages = []
        for peers, cost in zip(cut.hosts, stage_costs(run), strict=True):
            speed = statistics.fmean(self._machines[peer].speed for peer in peers)
            stages.append(Hosts(len(peers), samples * speed / cost, self._slowest_link(peers)))
        return step_time_of(run, stages)

    def option(self, cut: Recut) -> Option:
        is_measured = cut == self.present and self._step_s
        step_s = self._step_s if is_measured else self.step(cut).seconds + self._waiting_s
        trainers = sum(map(len, cut.hosts))
        return Arrangement(cut, trainers, self._steps_left * step_s, self._pause_s(cut))

    def _pause_s(self, cut: Recut) -> float:
        """Base weights are downloaded beforehand, so only the trained state counts."""
        if cut.layers != self.present.layers:
            peers = [peer for hosts in cut.hosts for peer in hosts]
            return recut_pause_s(self._run, len(peers), self._slowest_link(peers))
        vectors = [gradient_bytes(self._run, stage) for stage in range(len(cut.layers))]
        return sum(
            _JOIN_S + _JOIN_VECTORS * vector / self._slowest_link((*before, peer))
            for vector, before, after in zip(vectors, self.present.hosts, cut.hosts, strict=True)
            for peer in after
            if peer not in before
        )

    def _slowest_link(self, peers: Sequence[PeerID]) -> float:
        return min(self._machines[peer].upload_bytes_s for peer in peers)

    # --- the arrangements to compare ---

    @property
    def _all(self) -> list[Machine]:
        return list(self._machines.values())

    def _changes_stages(self, cut: Recut) -> bool:
        """A single stage would end the copies and the audits."""
        return cut.layers != self.present.layers and len(cut.layers) > 1

    def _other_hosts(self) -> Iterator[Recut]:
        """Yield the present stages with fewer replicas, with faster hosts, and with more replicas."""
        if not self._hosts_wanted:
            return
        yield from self._grown(self.present)
        cut = self.present
        while fewer := list(self._without_one(cut)):
            yield (cut := min(fewer, key=self._doubtful_seconds))
        replaced = cut
        while swaps := list(self._with_one_replaced(replaced)):
            faster = min(swaps, key=self._seconds)
            if self._seconds(faster) >= self._seconds(replaced):
                break
            replaced = faster
            if _saves_enough(self.option(cut), self.option(replaced)):
                yield replaced
        if cut != self.present:
            yield from self._grown(cut)

    def _grown(self, cut: Recut) -> Iterator[Recut]:
        """Yield cuts with ever more replicas, each added to the slowest stage."""
        costs = stage_costs(self._run)
        while True:
            loads = [
                cost / sum(self._machines[peer].speed for peer in peers)
                for cost, peers in zip(costs, cut.hosts, strict=True)
            ]
            stage = loads.index(max(loads))
            peers = self._available(cut, stage)
            if not peers:
                return
            larger = (_with_hosts(cut, stage, (*cut.hosts[stage], peer)) for peer in peers)
            yield (cut := min(larger, key=self._seconds))

    def _without_one(self, cut: Recut) -> Iterator[Recut]:
        for stage, peers in enumerate(cut.hosts):
            for peer in peers if len(peers) > self._hosts_wanted else ():
                if not self._machines[peer].insists:
                    yield _with_hosts(cut, stage, [p for p in peers if p != peer])

    def _with_one_replaced(self, cut: Recut) -> Iterator[Recut]:
        for stage, peers in enumerate(cut.hosts):
            for spare in self._available(cut, stage):
                for peer in (p for p in peers if not self._machines[p].insists):
                    yield _with_hosts(cut, stage, [spare if p == peer else p for p in peers])

    def _available(self, cut: Recut, stage: int) -> list[PeerID]:
        """Return the unused machines that could host a stage: the fastest, and the best connected."""
        used = {peer for peers in cut.hosts for peer in peers}
        layers = stage_cut(self._run, stage)
        able = [
            machine
            for machine in self._all
            if machine.peer not in used
            and machine.stage in (None, stage)
            and machine.can_hold(layers)
        ]
        if not able:
            return []
        fastest = max(able, key=lambda m: (m.speed, m.upload_bytes_s))
        best_link = max(able, key=lambda m: (m.upload_bytes_s, m.speed))
        return sorted({fastest.peer, best_link.peer})

    def _seconds(self, cut: Recut) -> float:
        return self.step(cut).seconds

    def _doubtful_seconds(self, cut: Recut) -> float:
        """A replica that has not worked yet must promise as much as a replacement."""
        untimed = sum(not self._machines[peer].is_timed for peers in cut.hosts for peer in peers)
        return self._seconds(cut) / (1 - _SAVED_MIN) ** untimed

    def _is_like(self, planned: Recut, best: Option) -> bool:
        """Return whether a plan, which may be a peer's, is a possible change of the same kind."""
        peers = [peer for hosts in planned.hosts for peer in hosts]
        insisting = {machine.peer for machine in self._all if machine.insists}
        is_recut = planned.layers != self.present.layers
        if (
            is_recut != (best.layout.layers != self.present.layers)
            or sum(planned.layers) != sum(self.present.layers)
            or len(planned.layers) != len(best.layout.layers)
            or min(map(len, planned.hosts)) < max(1, self._hosts_wanted)
            or not len(peers) == len(set(peers)) == best.trainers
            or not insisting <= set(peers) <= self._machines.keys()
        ):
            return False
        run = self.run_with(planned)
        return all(
            machine.can_hold(stage_cut(run, stage)) and (is_recut or machine.stage in (None, stage))
            for stage, hosts in enumerate(planned.hosts)
            for machine in map(self._machines.__getitem__, hosts)
        )

    def _with_further_machine(self) -> Arranger:
        machines = [*self._all, further_machine(self._all)]
        return Arranger(self._run, machines, self._steps_left, self._step_s)

    def _with_replica(self) -> Option:
        """In a run without spares, a further machine becomes a replica whatever that costs."""
        larger = self._with_further_machine()
        return larger.option(next(larger._grown(self.present), self.present))


def _saves_enough(before: Option, after: Option) -> bool:
    return after.seconds <= (1 - _SAVED_MIN) * before.seconds


def _with_hosts(cut: Recut, stage: int, peers: Sequence[PeerID]) -> Recut:
    return replace(cut, hosts=(*cut.hosts[:stage], tuple(sorted(peers)), *cut.hosts[stage + 1 :]))
