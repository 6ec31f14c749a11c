"""Split models that lose most of their hosts at once, or a link between two: real daemons."""

from dataclasses import replace

import pytest
import trio

from testkit.world.exports import model_hash
from testkit.world.faulty_stages import section
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

PIPELINE = replace(KINDS["pipeline"], base={"num_hidden_layers": 3}).with_keys(
    {"training.steps": 8}
)


def with_failover(kind):
    return replace(kind, options=f"{kind.options} --failover 1")


async def start(world, kind, names="abc"):
    run = Run(world, kind)
    nodes = await run.start(**dict.fromkeys(names, ""))
    await world.until(lambda: all(node.step >= 4 for node in nodes))
    await trio.sleep(2)
    return run, nodes


async def add_empty_machines(world, run, member):
    added = [world.node(name) for name in "xy"]
    for node in added:
        await run.join(node, member)
    return added


async def common_model(world, *nodes):
    await world.until(lambda: all(node.progress.finished for node in nodes))
    for node in nodes:
        await node.output(f"export {node.files}/final")
    assert not world.errors
    (model,) = {model_hash(node.files / "final") for node in nodes}
    return model


@pytest.fixture(scope="module")
def undisturbed():
    async def scenario(world):
        _, nodes = await start(world, PIPELINE)
        return await common_model(world, *nodes)

    return play(scenario)


def test_a_leader_that_loses_its_majority_within_a_proposal_can_be_forced(undisturbed):
    async def scenario(world):
        run, (leader, *lost) = await start(world, PIPELINE)
        for node in lost:
            await node.kill()
        added = await add_empty_machines(world, run, leader)
        await trio.sleep(100)
        assert "murmura resume --force" in leader.progress.waiting_for
        await leader.output("resume --force")
        assert "majority" not in str(leader.progress.waiting_for)
        return await common_model(world, leader, *added)

    assert play(scenario) == undisturbed


@pytest.mark.parametrize("survivor", [pytest.param(0, marks=pytest.mark.guard), 1])
def test_a_pipeline_fails_over_without_an_operator(survivor, undisturbed):
    async def scenario(world):
        run, lost = await start(world, with_failover(PIPELINE))
        left = lost.pop(survivor)
        for node in lost:
            await node.kill()
        added = await add_empty_machines(world, run, left)
        await world.until(lambda: "failover ends this wait in" in str(left.progress.waiting_for))
        await world.until(lambda: "a replacement has joined" in str(section(left)))
        return await common_model(world, left, *added)

    assert play(scenario) == undisturbed


def test_a_spare_that_survives_alone_continues_from_its_copies(undisturbed):
    async def scenario(world):
        run, hosts = await start(world, PIPELINE, "abcd")
        hosts.remove(spare := next(node for node in hosts if node.progress.role == "spare"))
        for node in hosts:
            await node.kill()
        await world.until(lambda: "resume --force" in str(spare.progress.waiting_for))
        await spare.output("resume --force")
        added = [world.node(name) for name in "xy"]
        for node in added:
            await run.join(node, spare, "--model a-files/first-base")
        return await common_model(world, spare, *added)

    assert play(scenario) == undisturbed


def test_a_survivor_that_has_restarted_fails_over_too(undisturbed):
    async def scenario(world):
        run, nodes = await start(world, with_failover(PIPELINE))
        for node in nodes:
            await node.kill()
        nodes[0].start()
        return await common_model(world, nodes[0], *await add_empty_machines(world, run, nodes[0]))

    assert play(scenario) == undisturbed


@pytest.mark.parametrize("has_replacements", [True, False])
def test_members_that_were_only_cut_off_end_with_the_same_model(has_replacements, undisturbed):
    async def scenario(world):
        run, nodes = await start(world, with_failover(PIPELINE))
        world.internet.partition("b", "c")
        if has_replacements:
            nodes += await add_empty_machines(world, run, nodes[0])
            await world.until(lambda: nodes[0].step >= 6)
        else:
            await trio.sleep(150)
        world.internet.partition()
        model = await common_model(world, *nodes)
        notice = "discarded 3 steps after step 1" if has_replacements else "went back 3 steps"
        assert notice in str(nodes[1].progress.warnings)
        return model

    assert play(scenario) == undisturbed


def test_a_finished_run_does_not_fail_over_when_its_members_go():
    async def scenario(world):
        _, (left, *others) = await start(world, with_failover(PIPELINE))
        await common_model(world, left, *others)
        for node in others:
            await node.kill()
        assert not await world.within(100, lambda: not left.progress.finished)
        await left.stop()
        left.start()
        await trio.sleep(100)
        assert not any("continuing without them" in line for line in left.log)

    play(scenario)


@pytest.mark.parametrize(
    ("leader_survives", "has_all_stages"), [(True, True), (False, True), (True, False)]
)
def test_without_copies_the_command_succeeds_only_if_the_survivors_have_all_stages(
    leader_survives, has_all_stages
):
    async def scenario(world):
        kind = KINDS["pipeline, all weights"].with_keys({"pipeline.copies": '"never"'})
        flags = {name: f"--stage {place % 2}" for place, name in enumerate("abcde")}
        nodes = await Run(world, kind).start(**flags)
        await world.until(lambda: all(node.step >= 6 for node in nodes))
        first, *later = nodes if leader_survives else nodes[1:]
        second = next(
            n for n in later if (n.progress.role != first.progress.role) == has_all_stages
        )
        for node in nodes:
            if node not in (first, second):
                await node.kill()
        await trio.sleep(30)
        assert "murmura resume --force" in first.progress.waiting_for
        forced = await first.murmura("resume --force")
        if not has_all_stages:
            assert forced.code != 0
            assert "no returning member has stages" in forced.stderr
        else:
            assert forced.code == 0
            await common_model(world, first, second)

    play(scenario)


@pytest.mark.parametrize("fate", ["replaced", "not replaced", "cut off"])
def test_a_mixture_fails_over_and_no_expert_loses_all_its_training(fate):
    async def scenario(world):
        run, (left, *others) = await start(world, with_failover(KINDS["moe"]))
        await trio.sleep(10)
        if fate == "cut off":
            world.internet.partition("a")
            await trio.sleep(150)
            world.internet.partition()
        else:
            while others:
                await others.pop().kill()
        if fate == "replaced":
            others = await add_empty_machines(world, run, left)
        await common_model(world, left, *others)
        assert "initial weights" not in str(left.progress.warnings)

    play(scenario)


def play_broken_link(kind, names):
    async def scenario(world):
        _, nodes = await start(world, kind)
        world.internet.break_link(*names)
        model = await common_model(world, *nodes)
        (third,) = (node for node in nodes if node.name not in names)
        assert third.status()["network"]["relay"]["circuits"] >= 1
        return model

    return play(scenario)


@pytest.mark.parametrize("names", ["ab", "ac", "bc"])
def test_a_pipeline_finishes_while_the_link_between_two_hosts_stays_broken(undisturbed, names):
    assert play_broken_link(PIPELINE, names) == undisturbed


def test_a_mixture_finishes_while_the_link_between_two_hosts_stays_broken():
    assert play_broken_link(KINDS["moe"].with_keys({"training.steps": 12}), "ab")
