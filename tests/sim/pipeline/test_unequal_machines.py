"""The usual seeds, with machines that are matched to stages by speed, and pauses for a recut."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from murmura.protocols.pipeline.consensus.leader import Phase
from murmura.protocols.pipeline.events import LedgerSettings
from tests.sim.pipeline.faults import PipelineFaults
from tests.sim.pipeline.peer import PipelinePeer
from tests.sim.pipeline.world import PipelineWorld

pytestmark = pytest.mark.sim

SETTINGS = LedgerSettings(
    stages=3, microbatches=4, steps=100_000, reduce_s=8.0, lease_s=10.0, speeds=(2.0, 4.0, 1.0)
)


class RatedPeer(PipelinePeer):
    flops = 0.0

    def _join(self, holds):
        super()._join(holds)
        self.ledger.flops = self.flops if self.wanted_stage is None else 0.0

    def handle(self, event):
        ledger = self.ledger
        was_reducing = is_reducing(ledger)
        super().handle(event)
        if ledger.held and not was_reducing:
            assert not is_reducing(ledger), "a held leader started an all-reduce"


def is_reducing(ledger):
    return ledger.lead is not None and ledger.lead.phase is Phase.REDUCING


class UnequalWorld(PipelineWorld):
    def make_peer(self, peer_id, index):
        peer = RatedPeer(self, peer_id, founder=index == 0)
        peer.flops = 2.0 ** random.Random(f"flops/{self.seed}/{peer.name}").randrange(40)
        return peer

    def plan_faults(self, until_s):
        """A hold may miss members, and ends at a different time on each."""
        super().plan_faults(until_s)
        rng = random.Random(f"holds/{self.seed}")
        for _ in range(3):
            start_s = rng.uniform(0, until_s - 20)
            for peer in self.peers.values():
                if rng.random() < 0.9:
                    self.clock.after(start_s + rng.random(), hold, peer, True)
                    self.clock.after(start_s + rng.uniform(10, 20), hold, peer, False)


def hold(peer, held):
    if peer.up:
        peer.ledger.hold(held=held)


@pytest.mark.parametrize("seed", [pytest.param(n, marks=pytest.mark.slow) for n in range(20)])
def test_matching_and_holds_keep_every_promise(seed):
    settings = replace(SETTINGS, replicas_to_start=1 + seed % 2)
    if seed % 3 == 0:
        settings = replace(settings, hosts_wanted=settings.replicas_to_start)
    world = UnequalWorld(seed, settings, 8, PipelineFaults.draw(seed), reduce_s=0.5)
    world.run(safety_s=100.0, liveness_s=200.0)


@pytest.mark.parametrize("seed", range(4))
def test_matched_machines_stay_at_their_step_while_they_are_held(seed):
    world = UnequalWorld(seed, SETTINGS, 3, PipelineFaults())
    world.begin()
    world.clock.run_until(15.0)
    peers = sorted(world.peers.values(), key=lambda peer: SETTINGS.speeds[peer.ledger.member.stage])
    assert [peer.flops for peer in peers] == sorted(peer.flops for peer in peers)

    for peer in peers:
        hold(peer, held=True)
    while any(peer.ledger.is_committing for peer in peers):
        world.clock.run_until(world.clock.now_s + 0.01)
    step = world.step
    world.clock.run_until(60.0)
    assert world.step == step > 0
    for peer in peers:
        hold(peer, held=False)
    world.clock.run_until(65.0)
    assert world.step > step
