"""Seeds in which replicas reject gradients, rightly or not, and half of the peers are relayed."""

from __future__ import annotations

from dataclasses import replace

import pytest

from murmura.protocols.pipeline.events import LedgerSettings, ReduceFinished
from murmura.protocols.pipeline.steps.rejections import Rejection, is_rejection
from tests.sim.pipeline.faults import PipelineFaults
from tests.sim.pipeline.peer import PipelinePeer
from tests.sim.pipeline.world import PipelineWorld

SETTINGS = LedgerSettings(stages=2, microbatches=4, steps=100_000)
FAULTY_S = 60.0


class RejectingPeer(PipelinePeer):
    def _join(self, holds):
        super()._join(holds)
        self.ledger._detector.is_relayed = lambda peer: peer[-1] % 2 == 0

    def handle(self, event):
        is_faulty = isinstance(event, ReduceFinished) and self.world.clock.now_s < FAULTY_S
        if is_faulty and self.ledger.member is not None and self.rng.random() < 0.2:
            accused = self.rng.choice(self.ledger.view.replicas(self.ledger.member.stage)).peer
            rejection = Rejection(accused, of_sum=self.rng.random() < 0.3)
            event = replace(event, gradient_hash=rejection.as_hash(self.peer_id))
        return super().handle(event)


class RejectingWorld(PipelineWorld):
    def make_peer(self, peer_id, index):
        return RejectingPeer(self, peer_id, founder=index == 0)

    def learned(self, peer, record):
        super().learned(peer, record)
        assert not any(is_rejection(stage.gradient_hash) for stage in record.stages)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 30))]
)
def test_no_rejected_step_commits_and_the_run_recovers(seed):
    world = RejectingWorld(seed, SETTINGS, 4 + seed % 4, PipelineFaults.draw(seed))
    world.run(safety_s=FAULTY_S, liveness_s=400.0)
