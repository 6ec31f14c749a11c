"""Seeds in which further peers are spares, and the leader keeps planning other hosts."""

from __future__ import annotations

from dataclasses import replace

import pytest

from murmura.protocols.pipeline.events import LedgerSettings
from murmura.protocols.pipeline.members.placement import HostPlan
from tests.sim.pipeline.faults import PipelineFaults
from tests.sim.pipeline.world import PipelineWorld

SETTINGS = LedgerSettings(stages=2, microbatches=4, steps=100_000)
FAULTY_S = 60.0


class PlanningWorld(PipelineWorld):
    def learned(self, peer, record):
        super().learned(peer, record)
        if peer.ledger.lead is not None and self.rng.random() < 0.1:
            peer.ledger.lead.follow(HostPlan(self._any_hosts(record.view), record.index))

    def _any_hosts(self, view):
        spares = [member.peer for member in view.members if member.is_spare]
        hosts = []
        for stage in range(self.settings.stages):
            peers = [member.peer for member in view.replicas(stage)]
            if spares and self.rng.random() < 0.5:
                peers.append(spares.pop())
            hosts.append(tuple(self.rng.sample(peers, min(len(peers), self.settings.hosts_wanted))))
        return tuple(hosts)


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(n, marks=pytest.mark.slow) for n in range(1, 30))]
)
def test_spares_and_replaced_hosts_break_no_invariant(seed):
    settings = replace(SETTINGS, hosts_wanted=1 + seed % 2)
    world = PlanningWorld(seed, settings, 5 + seed % 4, PipelineFaults.draw(seed))
    world.run(safety_s=FAULTY_S, liveness_s=400.0)
    if seed == 0:  # in some others, too few peers host
        assert any(m.is_spare for record in world.records.values() for m in record.members)
