"""A founder that restarts after members have connected, but before the first step: real daemons."""

import pytest

from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("kind", ["pipeline", "collective", "gossip", "moe"])
def test_the_run_starts(kind):
    async def scenario(world):
        founder, *_ = nodes = await Run(world, KINDS[kind]).start(a="", b="", c="")
        await world.until(lambda: founder.participation.membership.remembered)
        assert not founder.step
        await founder.stop()
        founder.start()
        await world.until(lambda: all(node.step for node in nodes), 120)

    play(scenario)
