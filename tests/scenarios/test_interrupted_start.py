"""Members that restart after they have met, but before the first step: real daemons."""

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


@pytest.mark.parametrize("ending", ["stop", "kill"])
def test_a_pipeline_whose_members_all_ended_at_step_0_starts(ending):
    async def scenario(world):
        run = Run(world, KINDS["pipeline"])
        nodes = await run.start(a="", b="")
        await world.until(lambda: all(node.progress.in_run for node in nodes))
        for node in nodes:
            await getattr(node, ending)()
        for node in nodes:
            node.start()
        await run.join(third := world.node("c"), nodes[0])
        await world.until(lambda: all(node.step for node in (*nodes, third)), 180)

    play(scenario)
