"""A run starts once it has the members that its file asks for."""

import pytest
import trio

from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


def test_a_gossip_founder_on_shared_data_waits_for_its_neighbours():
    async def scenario(world):
        keys = {"gossip.neighbours_to_start": 1, "gossip.recipe": None}
        run = Run(world, KINDS["gossip"].with_keys(keys))
        (founder,) = await run.start(a="")
        await trio.sleep(120)
        assert not founder.step
        await run.join(world.node("b"), founder)
        await world.until(lambda: founder.step)

    play(scenario)
