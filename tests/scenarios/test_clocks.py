"""Members train one model, whatever their clocks say."""

import pytest
import trio

from testkit.world.exports import model_hash
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


async def check_one_model(world, nodes):
    await world.until(lambda: all(node.progress.finished for node in nodes))
    await trio.sleep(30)
    for node in nodes:
        await node.output(f"export {node.files}/result")
    assert len({model_hash(node.files / "result") for node in nodes}) == 1
    assert not world.errors


@pytest.mark.parametrize(
    ("kind", "wrong", "ahead_s"),
    [
        pytest.param("collective", "c", 300, marks=pytest.mark.guard),
        ("collective", "a", -3600),
        ("gossip", "b", -300),
        ("pipeline", "a", 3600),
        ("moe", "c", 3600),
        ("routed", "b", 300),
    ],
)
def test_a_member_with_a_wrong_clock_trains_with_the_others(kind, wrong, ahead_s):
    async def scenario(world):
        nodes = [world.node(name) for name in "abc"]
        world.node(wrong).set_clock(ahead_s)
        await Run(world, KINDS[kind]).start(a="", b="", c="")
        await check_one_model(world, nodes)
        assert [node.name for node in nodes if not node.status()["healthy"]] == [wrong]

    play(scenario)


def test_a_pair_stays_together_after_one_clock_has_jumped():
    async def scenario(world):
        a, b = await Run(world, KINDS["collective"]).start(a="", b="")
        await world.until(lambda: b.step > 10)
        b.set_clock(3600)
        await check_one_model(world, [a, b])

    play(scenario)
