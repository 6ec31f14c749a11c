"""`murmura leave` succeeds only if the run no longer needs the node."""

import json
import shutil

import pytest
import trio

from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


async def refusal(node):
    command = await node.murmura("leave")
    assert command.code == 1
    assert node.is_running
    return command.stderr


@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_the_furthest_model_stays_until_a_member_has_it(mode):
    async def scenario(world):
        a, b = await Run(world, KINDS[mode]).start(a="", b="")
        await world.until(lambda: b.step >= 2)
        await b.output("pause")
        await world.until(lambda: a.progress.finished)
        assert f"only this node has the model of step {a.progress.steps}" in await refusal(a)
        await b.output("resume")
        assert json.loads(await a.output("leave --json"))["holders"][0]["name"] == "b"
        await b.kill()
        assert (
            json.loads(await b.output("export model --json"))["step"]
            == KINDS[mode].keys["training.steps"]
        )

    play(scenario)


def test_the_last_two_members_cannot_rely_on_each_other():
    async def scenario(world):
        nodes = await Run(world, KINDS["gossip"]).start(a="", b="")
        await world.until(lambda: all(node.step >= 2 for node in nodes))
        async with trio.open_nursery() as nursery:
            for node in nodes:
                nursery.start_soon(node.murmura, "leave")
        await trio.sleep(5)
        last, *others = (node for node in nodes if node.is_running)
        for node in others:
            await node.stop()
        assert "the run's data" in await refusal(last)
        assert (
            "the run's data" in json.loads(await last.output("leave --force --json"))["remaining"]
        )

    play(scenario)


@pytest.mark.parametrize("mode", ["gossip", "moe", "pipeline"])
def test_a_paused_node_leaves_only_what_others_are_known_to_have(mode):
    async def scenario(world):
        *_, node = await Run(world, KINDS[mode]).start(a="", b="", c="")
        await world.until(lambda: node.step >= 3)
        await node.output("pause")
        await trio.sleep(10)
        if mode == "gossip":
            await node.output("leave")
        else:
            assert "murmura resume" in await refusal(node)

    play(scenario)


def test_the_only_corpus_keeps_its_node():
    async def scenario(world):
        a, b = await Run(world, KINDS["collective, shards"]).start(a="", b="--no-train --no-host")
        await world.until(lambda: a.step >= 2)
        assert "the whole corpus; the base model" in await refusal(a)
        await b.output("leave")

    play(scenario)


def test_a_routed_member_passes_on_the_expert_of_one_that_has_left():
    async def scenario(world):
        run = Run(world, KINDS["routed"])
        a, b = await run.start(a="", b="")
        await world.until(lambda: a.progress.finished and b.progress.finished)
        await a.output("leave")
        await a.stop()
        shutil.rmtree(a.state_dir)
        assert "the expert a" in await refusal(b)
        await run.join(c := world.node("c"), b)
        await world.until(lambda: c.progress.in_run)
        await b.output("leave")
        assert c.status()["services"]["routed"]["experts"] >= 2

    play(scenario)


def test_a_replica_that_cannot_reach_the_leader_still_leaves():
    async def scenario(world):
        run = Run(world, KINDS["pipeline, replicas"].with_keys({"training.steps": 200}))
        a, _, c = await run.start(a="--stage 1", b="--stage 0 --no-relay", c="--stage 1")
        await world.until(lambda: c.step >= 4 and c.progress.in_run)
        world.internet.break_link("a", "c")
        assert (await c.murmura("leave", 100)).code == 0
        await world.until(lambda: not c.is_running, 60)
        assert a.is_running

    play(scenario)
