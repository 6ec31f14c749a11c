"""The shell of the service `seats`: the speeds that peers in reserve claim, and members prove."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

import torch
import trio
from torch import Tensor

from murmura.protocols.collective.adaptive.offers import OFFER_S
from murmura.protocols.collective.events import (
    AskSpeed,
    CollectiveEvent,
    MeanApplied,
    SpeedOffered,
    SpeedTested,
)
from murmura.protocols.collective.plan import SECONDS_MAX
from murmura.protocols.collective.speed_tests import (
    DIGEST_VALUES,
    RECOMPUTED,
    Digest,
    Speed,
    SpeedTest,
    SpeedWanted,
    digests_match,
)
from murmura.protocols.ids import PeerID
from murmura.protocols.wire.formats import plain
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.collective.workloads.base import Workload
from murmura.swarm.mode import RunContext
from murmura.swarm.runtime.calls import CALL_FAILURES, Incoming
from murmura.swarm.runtime.calls.rpc import Rpc
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.resources import Resources
from murmura.swarm.runtime.tensors.wire import bytes_of
from murmura.swarm.runtime.waiting import Changes
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.learner import Learner

SEATS_SERVICE: Final = "seats"
SEATS: Final = Rpc(SEATS_SERVICE, plain(SpeedWanted), plain(Speed))
_CALL_S: Final = 120.0
_CLAIM_S: Final = 6 * OFFER_S
"""Requests cannot cause measurements more often than this."""
_PASSES: Final = 2
"""The first one includes the warm-up."""
_SEED_PARAMETERS: Final = 1024


@dataclass(slots=True)
class _Measurement:
    """One result for all members that ask."""

    test: SpeedTest | None = None
    expires_s: float = -math.inf
    speed: Speed = field(default_factory=Speed)
    done: trio.Event = field(default_factory=trio.Event)


class Speeds:
    """One peer's side of the service. A script's gradients cannot be computed here.

    Args:
      start: runs a job in the background.
    """

    def __init__(
        self,
        context: RunContext,
        resources: Resources,
        replica: Replica,
        workload: Workload,
        start: Callable[..., None],
    ) -> None:
        self._me = context.me
        self._run = context.run
        self._rng = context.rng
        self._resources = resources
        self._replica = replica
        self._learner = replica.learner if isinstance(replica.learner, Learner) else None
        if self._run.data.is_streamed and self._run.training.rehearsal:
            self._learner = None  # its loss needs more than random tokens
        self._workload = workload
        self._start = start
        self._latest = _Measurement()
        self._applied = Changes()

    def observe(self, event: CollectiveEvent) -> None:
        if isinstance(event, MeanApplied):
            self._applied.notify()

    @property
    def can_measure(self) -> bool:
        return self._learner is not None and self._workload.core.state.options.has_data

    async def own_sample_s(self, rows: int) -> float:
        """Time the gradient of a batch, if `can_measure`."""
        return await self._resources.compute.run_own(self._sample_s, rows)

    # --- asking ---

    async def ask(self, wanted: AskSpeed) -> SpeedOffered | SpeedTested:
        peer = wanted.peer
        if self._learner is None:  # it could not test the claim
            return SpeedOffered(trio.current_time(), peer, 0.0)
        if wanted.test:
            return await self._test(peer, wanted.test, wanted.seconds_max)
        speed = await self._call(peer, SpeedWanted(), _CALL_S)
        return SpeedOffered(trio.current_time(), peer, speed.sample_s)

    async def _test(self, peer: PeerID, test: SpeedTest, seconds_max: float) -> SpeedTested:
        chosen = self._rng.sample(range(test.batches), RECOMPUTED)
        ours: list[Digest] = []

        async def recompute() -> None:
            ours.extend(await self._resources.compute.run_own(self._digests, peer, test, chosen))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(recompute)
            theirs = (await self._call(peer, SpeedWanted(test.lineage_hash), seconds_max)).digests
        if not ours or len(theirs) != test.batches:
            return SpeedTested(trio.current_time(), peer, "late")
        is_right = digests_match([theirs[index] for index in chosen], ours)
        return SpeedTested(trio.current_time(), peer, "passed" if is_right else "wrong")

    async def _call(self, peer: PeerID, request: SpeedWanted, seconds_max: float) -> Speed:
        """Earlier releases do not have the service."""
        with suppress(*CALL_FAILURES):
            return await SEATS.ask(self._resources.caller, peer, request, timeout_s=seconds_max)
        return Speed()

    # --- answering ---

    @SEATS.handler
    async def answer(self, incoming: Incoming, wanted: SpeedWanted) -> Speed:
        """Only the group's vote causes a test, so no single peer can keep this one busy."""
        line = wanted.line
        workload = self._workload
        if line and line not in workload.core.state.fragments[0].hashes:
            with trio.move_on_after(_CALL_S):  # the tester has taken the outer step first
                await self._applied.wait()
        test = workload.speed_test if line else None
        is_due = test.lineage_hash == line if test else not line and workload.wants_seat
        if not (is_due and self._learner):
            return Speed()
        now_s = trio.current_time()
        if self._latest.test != test or now_s >= self._latest.expires_s:
            self._latest = _Measurement(test, now_s + _CLAIM_S)
            self._start(self._measure, self._latest)
        measurement = self._latest
        incoming.timeout.deadline = math.inf  # our own computation bounds the wait
        await measurement.done.wait()
        return measurement.speed

    async def _measure(self, measurement: _Measurement) -> None:
        try:
            measurement.speed = await self._resources.compute.run_own(self._speed, measurement.test)
        finally:
            measurement.done.set()

    # --- on the compute thread ---

    def _speed(self, test: SpeedTest | None) -> Speed:
        if test:
            return Speed(digests=self._digests(self._me, test, range(test.batches)))
        rows = math.ceil(self._run.training.batch / self._replica.spec.group_max)
        return Speed(self._sample_s(rows))

    def _sample_s(self, rows: int) -> float:
        assert self._learner is not None
        batch = self._batch(b"", rows)
        seconds = min(self._learner.try_gradient(batch, _digest)[1] for _ in range(_PASSES))
        return min(SECONDS_MAX, seconds / rows)

    def _digests(self, peer: PeerID, test: SpeedTest, indices: Iterable[int]) -> tuple[Digest, ...]:
        """Return none if the test's outer state is gone, or if a gradient is not finite."""
        assert self._learner is not None
        if self._replica.histories[0].hashes[0] != test.lineage_hash:
            return ()
        parameters = self._replica.outer.parameters
        seed = peer + test.lineage_hash + bytes(bytes_of(parameters[-_SEED_PARAMETERS:]))
        digests = []
        with torch.no_grad(), self._learner.whole.using(parameters), torch.enable_grad():
            for index in indices:
                batch = self._batch(seed + bytes([index]), test.rows)
                digests.append(self._learner.try_gradient(batch, _digest)[0])
                advance()
        return tuple(digests) if math.isfinite(sum(map(sum, digests))) else ()

    def _batch(self, seed: bytes, rows: int) -> Batch:
        assert self._learner is not None
        run = self._run
        rng = random.Random(seed)
        if not run.data.is_streamed:
            start = rng.randrange(run.training.steps * run.training.batch)
            return self._learner.batch_at(range(start, start + rows))
        # Peers have different shards, so these are random tokens.
        assert run.model.layered is not None
        vocabulary = range(run.model.layered.vocabulary)
        tokens = [rng.choices(vocabulary, k=run.model.context) for _ in range(rows)]
        return self._learner.task.batch_of_rows(tokens)


def _digest(gradient: Tensor) -> Digest:
    """Sum interleaved elements, so that each value depends on every layer."""
    whole = len(gradient) - len(gradient) % DIGEST_VALUES
    return tuple(gradient[:whole].view(-1, DIGEST_VALUES).sum(0).tolist())
