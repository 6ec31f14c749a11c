"""The DHT lists a crashed member for minutes, which must not slow every round of the last one."""

from dataclasses import replace

import pytest
import trio

from murmura.protocols.collective.recipe import Cost
from testkit.attacks.defended import EARLIER
from testkit.virtual.swarm import Machine, simulate


@pytest.mark.trio
@pytest.mark.parametrize("crashes", [0, 1])
def test_the_survivor_of_a_pair_waits_for_two_rounds_only(crashes):
    run = replace(EARLIER, table=replace(EARLIER.table, peers_to_start=2))

    async def script(swarm):
        nodes = await swarm.add(dict.fromkeys(range(2), Machine(cost=Cost(0.01))))
        gone, survivor = nodes[crashes], nodes[1 - crashes]
        await swarm.until(lambda: survivor.peer.core.state.step >= 22)
        gone.scope.cancel()
        swarm.network.crash(gone.me)
        crashed_s = trio.current_time()
        await swarm.finish([survivor])
        assert gone.me in survivor.peer.core.state.contacts
        assert survivor.peer.core.state.missed == 2
        assert trio.current_time() - crashed_s < 3 * run.table.gather_ceiling_s

    simulate(run, script)
