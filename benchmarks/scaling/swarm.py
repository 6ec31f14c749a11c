"""A fault-free collective run in virtual time, with the product's core, learner, outer step and codec.

Only the transport is modelled: a round ends `link_s` after its last member has joined.
"""

from __future__ import annotations

import heapq
import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from benchmarks.collective.population import butterfly_mean
from murmura.protocols.collective.adaptive.planning import AdaptivePlanning, adaptive_collective
from murmura.protocols.collective.collective import Collective
from murmura.protocols.collective.events import (
    ApplyMean,
    AskStatus,
    BeginRound,
    CollectiveEffect,
    CollectiveEvent,
    MeanApplied,
    MeanArrived,
    RoundBegun,
    StatusFailed,
    StepWork,
    TimedStep,
    TrainStep,
)
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.collective.settings import CollectiveSpec, budget_of
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.core import Received, Send
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.averaging.codecs import CODECS
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task


@dataclass(slots=True)
class Outcome:
    curve: list[tuple[float, float]] = field(default_factory=list)
    """Time and validation loss. The last point is the final model."""
    rounds: int = 0
    local_steps: int = 0
    """Of all peers."""

    @property
    def time(self) -> float:
        return self.curve[-1][0]

    @property
    def loss(self) -> float:
        return self.curve[-1][1]


@dataclass(slots=True)
class _Peer:
    core: Collective[AdaptivePlanning]
    learner: Learner
    replica: Replica
    cost: Cost
    mean: Tensor | None = None


class VirtualSwarm:
    """One peer for each cost. `points` evaluations are spread over the run, and take no time."""

    def __init__(
        self, run: RunSpec, costs: Sequence[Cost], *, link_s: float = 0.0, points: int = 1
    ) -> None:
        task = open_task(run)
        spec = replace(run.settings(CollectiveSpec), peers_to_start=len(costs))
        run = replace(run, table=spec)
        self._steps = run.training.steps
        self._codec = CODECS[spec.codec]
        self._link_s = link_s
        self._points = points
        self._peers: dict[PeerID, _Peer] = {}
        for index, cost in enumerate(costs):
            name = PeerID(b"peer%04d" % index)
            options = PeerOptions(rng=random.Random(0), founds=True)
            core = adaptive_collective(name, spec, budget_of(run), options)
            learner = Learner(run, task, task.batches(0, salt=b""), seed=run.seed)
            self._peers[name] = _Peer(core, learner, Replica(learner, spec), cost)
        self._events: list[tuple[float, int, PeerID, CollectiveEvent]] = []
        self._order = itertools.count()
        self._joined: dict[PeerID, tuple[BeginRound, Tensor]] = {}
        self._outcome = Outcome()

    def train(self) -> Outcome:
        for name, peer in self._peers.items():
            peer.core.state.contacts = tuple(other for other in self._peers if other != name)
            for effect in peer.core.start(0.0):
                self._perform(0.0, name, effect)
        while not any(peer.core.finished for peer in self._peers.values()):
            now_s, _, name, event = heapq.heappop(self._events)
            for effect in self._peers[name].core.handle(event):
                self._perform(now_s, name, effect)
        return self._outcome

    def _post(self, name: PeerID, event: CollectiveEvent) -> None:
        heapq.heappush(self._events, (event.now_s, next(self._order), name, event))

    def _perform(self, now_s: float, name: PeerID, effect: CollectiveEffect) -> None:
        peer = self._peers[name]
        match effect:
            case TrainStep(step, StepWork() as work):
                finite = peer.learner.train_samples(
                    work.positions, progress=work.progress, scale=work.lr_scale
                ).finite
                peer.learner.trained = step + 1
                samples = len(work.positions)
                cost = peer.cost
                ends_s = now_s + cost.step_s(samples)
                self._post(
                    name,
                    TimedStep(ends_s, finite, samples, samples * cost.sample_s, cost.overhead_s),
                )
                self._outcome.local_steps += 1
            case BeginRound():
                self._joined[name] = effect, peer.replica.propose(0)
                self._post(name, RoundBegun(now_s, 0, finite=True))
                if peer.core.planning.gathering.peers <= self._joined.keys():
                    self._average(now_s, effect.version)
            case ApplyMean():
                self._apply(now_s, peer, effect)
                self._post(name, MeanApplied(now_s, 0, finite=True))
            case Send(other, message):
                self._post(other, Received(now_s, name, message))
            case AskStatus(other):  # a peer on standby stays there
                self._post(name, StatusFailed(now_s, other))
            case _:
                raise RuntimeError(f"a fault-free run does not need {effect}")

    def _average(self, now_s: float, version: int) -> None:
        group = tuple(sorted(self._joined))
        rounds, vectors = zip(*map(self._joined.pop, group), strict=True)
        mean = vectors[0]
        if len(group) > 1:
            mean, _ = butterfly_mean(self._codec, vectors, [begun.weight for begun in rounds])
            now_s += self._link_s
        for name in group:
            self._peers[name].mean = mean
            self._post(name, MeanArrived(now_s, 0, version, group, tuple(r.note for r in rounds)))
        self._outcome.rounds += 1

    def _apply(self, now_s: float, peer: _Peer, job: ApplyMean) -> None:
        assert peer.mean is not None
        replica = peer.replica
        curve = self._outcome.curve
        history = History(job.version, job.hashes, plan=job.plan)
        last = job.version >= self._steps
        replica.apply(0, peer.mean, history, overlapped=job.overlapped, last=last, rates=job.rates)
        is_new = not curve or now_s > curve[-1][0]
        if is_new and job.version * self._points >= (len(curve) + 1) * self._steps:
            curve.append((now_s, peer.learner.evaluate_on(replica.outer.parameters).loss))
