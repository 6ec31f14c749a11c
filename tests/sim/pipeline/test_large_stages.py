"""Seeds in which reductions outlast their deadline, and some machines fit only some stages."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.events import LedgerSettings, Progressed
from murmura.protocols.pipeline.messages import HeldState
from murmura.protocols.pipeline.progress import RATE_MIN, ProgressReport
from murmura.protocols.pipeline.routing.trainer_events import AskStage
from murmura.protocols.pipeline.view import Record, mask_of, pack_ids
from tests.sim.pipeline.faults import PipelineFaults
from tests.sim.pipeline.peer import PipelinePeer
from tests.sim.pipeline.world import PipelineWorld

SETTINGS = LedgerSettings(
    stages=3,
    microbatches=4,
    steps=100_000,
    reduce_s=3.0,
    lease_s=10.0,
    rebalance_s=20.0,
    reduce_bytes_max=20 * RATE_MIN,
    work_s_max=10.0,
)


class LimitedPeer(PipelinePeer):
    fits: tuple[int, ...] = ()

    def _join(self, holds: HeldState | None) -> None:
        super()._join(holds)
        self.ledger.fits = self.fits

    def _beat(self, lifecycle: int) -> None:
        super()._beat(lifecycle)
        world, record, leader_id = self.world, self.ledger.record, self.ledger.leader_peer
        if not self.up or self.stopped or record is None or leader_id not in world.peers:
            return
        assert leader_id is not None
        leader, reduction = world.peers[leader_id], self.stage._reduction
        seconds = world.clock.now_s - reduction.since_s if reduction is not None else 0.0
        asks = (call.ask for call in self.calls.values())
        report = ProgressReport(
            index=record.index,
            working=pack_ids(mask_of(ask.microbatch for ask in asks if isinstance(ask, AskStage))),
            reduced_bytes=int(seconds * RATE_MIN),
        )
        if leader.up and world.network.reaches(self.peer_id, leader_id):
            leader.later(
                world.network.delay_s(),
                lambda: leader.handle(Progressed(leader.now_s, self.peer_id, report)),
            )


class LargeWorld(PipelineWorld):
    def make_peer(self, peer_id: PeerID, index: int | None) -> PipelinePeer:
        peer = LimitedPeer(self, peer_id, founder=index == 0)
        if index is not None and index % 2:
            rng = random.Random(f"fits/{self.seed}/{index}")
            peer.fits, peer.wanted_stage = tuple(rng.sample(range(3), rng.randint(1, 2))), None
        return peer

    def learned(self, peer: PipelinePeer, record: Record) -> None:
        super().learned(peer, record)
        member, fits = record.view.find(peer.peer_id), peer.ledger.fits
        if member is not None and fits and peer.peer_id not in self.liars | self.forgers:
            assert member.stage in fits


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 20))]
)
def test_the_run_advances_and_every_stage_fits_its_members(seed: int) -> None:
    world = LargeWorld(seed, SETTINGS, 9, PipelineFaults.draw(seed), reduce_s=6.5)
    world.run(safety_s=100.0, liveness_s=200.0)


@pytest.mark.parametrize("credited", [True, False])
def test_slow_reductions_finish_only_because_of_their_progress(credited: bool) -> None:
    settings = SETTINGS if credited else replace(SETTINGS, reduce_bytes_max=0)
    world = LargeWorld(0, settings, 9, PipelineFaults(), reduce_s=12.0)
    world.begin()
    world.clock.run_until(100.0)
    assert (world.step >= 3) == credited
