"""Members that restart after they have met, but before the first step: real daemons."""

import pytest

from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

PIPELINES = {
    "copies": KINDS["pipeline"],
    "no copies": KINDS["pipeline"].with_keys({"pipeline.copies": None, "pipeline.audits": None}),
}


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
@pytest.mark.parametrize("kind", PIPELINES)
def test_a_pipeline_whose_members_all_ended_at_step_0_starts(kind, ending):
    async def scenario(world):
        run = Run(world, PIPELINES[kind])
        nodes = await run.start(a="", b="")
        await world.until(lambda: all(node.progress.in_run for node in nodes))
        for node in nodes:
            await getattr(node, ending)()
        for node in nodes:
            node.start()
        await run.join(third := world.node("c"), nodes[0])
        await world.until(lambda: all(node.step for node in (*nodes, third)), 180)

    play(scenario)


@pytest.mark.parametrize("kind", PIPELINES)
def test_a_pipeline_whose_members_all_crashed_before_any_checkpoint_starts_again(kind):
    async def scenario(world):
        nodes = await Run(world, PIPELINES[kind]).start(a="", b="", c="")
        await world.until(lambda: all(node.step for node in nodes))
        for node in nodes:
            await node.kill()
        for node in nodes:
            node.start()
        await world.until(lambda: all((node.step or 0) > 2 for node in nodes), 180)

    play(scenario)
