"""Members that are measured, and move to the stage that holds the others up."""

from __future__ import annotations

import dataclasses

import pytest

from murmura.swarm.pipeline.stage.throughput import PassTimes
from testkit import virtual_time
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run

pytestmark = pytest.mark.trio


@pytest.mark.slow
def test_a_member_of_the_crowded_stage_moves_to_the_other_and_serves_it() -> None:
    run = small_run(steps=100_000, replicas=1)
    run = dataclasses.replace(run, table=dataclasses.replace(run.table, rebalance_s=0.5))

    async def main() -> None:
        async with open_swarm(run) as swarm:
            nodes = [await swarm.node(stage=stage) for stage in (0, 1, 1, 0, 0, 0)]
            await swarm.until(lambda: len(swarm.newest.members) == len(nodes))
            assert len(swarm.newest.view.replicas(0)) == 4
            # Where other programs slow some of them down, more may change places.
            await swarm.until(lambda: len(swarm.newest.view.replicas(1)) == 3)
            await swarm.until(lambda: all(node.peer.ledger.synced for node in nodes))
            step = swarm.step
            await swarm.until_step(step + 3)
            # Who has just changed places is measured anew.
            await swarm.until(
                lambda: all(node.peer.host.microbatches_per_second > 0 for node in nodes[:3])
            )

    virtual_time.run(main)


def test_a_pace_is_that_of_the_last_microbatches_both_ways() -> None:
    pace = PassTimes()
    pace.took("forward", 9.0, 1)
    for _ in range(200):
        pace.took("forward", 0.2, 2)
        assert pace.microbatches_per_second == 0.0
    for _ in range(40):
        pace.took("backward", 0.4, 1)
    assert pace.microbatches_per_second == pytest.approx(2.0, rel=0.01)


def test_the_last_stage_goes_both_ways_at_once() -> None:
    pace = PassTimes()
    for _ in range(16):
        pace.took("loss", 0.5, 1)
    assert pace.microbatches_per_second == pytest.approx(2.0)
