"""A new length or learning rate applies within the running nodes."""

import gc
import re
import weakref

import pytest
import trio

from murmura.node.commands.cli.render import status_lines
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.training.learner.learner import Learner
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

_ALARMS = re.compile(
    "alone (since|for)|--force|has all files|trained further|lost its host|no host"
)


async def training(world, kind, steps, flags=""):
    run = Run(world, KINDS[kind].with_keys({"training.steps": steps}))
    nodes = await run.start(a=flags, b="", c="")
    await world.until(lambda: all(node.step >= 3 for node in nodes))
    return nodes


def modules():
    return weakref.WeakSet(each for each in gc.get_objects() if type(each) is HostedModule)


@pytest.mark.parametrize(
    ("kind", "steps"),
    [("collective", 90), ("gossip", 40), ("pipeline", 12), ("moe", 14), ("routed", 30)],
)
def test_the_run_continues_in_the_same_processes_without_alarms(kind, steps):
    async def scenario(world):
        nodes = await training(world, kind, steps)
        daemons = [node.daemon for node in nodes]
        before = [node.step for node in nodes]
        await nodes[0].output(f"amend --steps {steps + 8} --lr 0.001")
        lines = set()
        with trio.fail_after(900):
            while not all(node.progress.finished for node in nodes):
                for node, step in zip(nodes, before, strict=True):
                    lines.update(status_lines(node.status()))
                    assert node.step == 0 or node.step >= step
                await trio.sleep(0.5)
        assert [node.daemon for node in nodes] == daemons
        assert {(node.step, node.run.optimizer.lr) for node in nodes} == {(steps + 8, 0.001)}
        assert "training   applying amendment 1" in lines
        assert not list(filter(_ALARMS.search, lines))
        assert [node.status()["network"]["faults"] for node in nodes] == [0, 0, 0]

    play(scenario)


@pytest.mark.parametrize("kind", ["collective", "gossip", "pipeline", "moe"])
def test_the_old_model_is_freed(kind):
    async def scenario(world):
        nodes = await training(world, kind, 500)
        old = modules()
        await nodes[0].output("amend --steps 600")
        await world.until(lambda: all(n.progress.steps == 600 and n.step for n in nodes))
        assert len(old) == 0

    play(scenario)


@pytest.mark.parametrize("mode", ["collective", "gossip"])
def test_a_frozen_base_stays_loaded_and_trains_the_same_bits_as_after_a_restart(mode, monkeypatch):
    built = []
    build = Learner.__init__
    monkeypatch.setattr(
        Learner, "__init__", lambda *args, **options: built.append(build(*args, **options))
    )

    def result(*, restarts):
        async def scenario(world):
            if restarts:
                monkeypatch.setattr(
                    "murmura.node.daemon.training.switching._can_switch", lambda node: False
                )
            kind = KINDS[f"{mode}, preferences"].with_keys({"training.steps": 24})
            [node] = await Run(world, kind).start(a="--export a-files/out")
            await world.until(lambda: node.step >= 4)
            await node.output("amend --steps 30 --lr 0.02")
            await world.until(lambda: "exported: " in "".join(node.log))
            return len(built), node.status()["services"][mode]["final_sha256"]

        return play(scenario)

    kept, restarted = result(restarts=False), result(restarts=True)
    assert (kept[0], restarted[0]) == (1, 2)
    assert kept[1] == restarted[1] is not None


def test_a_second_amendment_during_the_first_is_applied_too():
    async def scenario(world):
        nodes = await training(world, "pipeline", 12)
        await nodes[0].output("amend --steps 14")
        await world.until(lambda: nodes[0].progress.steps == 14)
        while (await nodes[0].murmura("amend --steps 16")).code:  # noqa: ASYNC110 - until it is up
            await trio.sleep(1)
        await world.until(lambda: all(n.progress.finished and n.step == 16 for n in nodes))

    play(scenario)
