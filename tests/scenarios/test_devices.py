"""A machine that hosts a pipeline's stage on each of two devices."""

import json

import pytest
import trio

from murmura.node import exit_codes
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow

KIND = KINDS["pipeline, replicas"].with_keys({"training.steps": 40})


async def held_by_a_full_disk(world, line, seconds=60.0):
    """Only the further node's writes fail, as when the first one takes the last free space."""
    (node,) = await Run(world, KIND).start(a="--device cpu,cpu")
    await world.until(lambda: node.step >= 2)
    (further,) = node.further.values()
    world.disks.full.add(further.state_dir)
    await world.until(lambda: further.step >= 6)
    await node.murmura(line, 30.0)
    await trio.sleep(seconds)
    assert further.is_running
    assert "keeps the stage on cpu in memory" in node.status()["life"]["delay"]
    return node, further


@pytest.mark.parametrize("line", ["pause", "amend --steps 44"])
def test_a_restart_waits_until_the_further_stage_is_stored(line):
    async def scenario(world):
        node, further = await held_by_a_full_disk(world, line)
        step = further.step
        world.disks.full.clear()
        await world.until(lambda: not further.is_running)
        assert further.exit_code == 0
        rows = json.loads(await node.output("checkpoints list first --json"))["checkpoints"]
        assert any("/devices/" in row["path"] and row["step"] == step for row in rows)
        await trio.sleep(10.0)
        await node.output("resume")
        await world.until(lambda: node.step)
        assert node.step >= step
        await world.until(lambda: node.step > step + 1)

    play(scenario)


def test_a_stop_ends_the_wait_and_reports_the_loss():
    async def scenario(world):
        node, further = await held_by_a_full_disk(world, "pause", 1200.0)
        await node.stop()
        assert node.exit_code == further.exit_code == exit_codes.LOST

    play(scenario)


def test_a_device_that_missed_an_amendment_does_not_prevent_an_export():
    async def scenario(world):
        run = Run(world, KIND.with_keys({"training.steps": 4}))
        nodes = a, _, _ = await run.start(a="--device cpu,cpu", b="", c="")
        await world.until(lambda: all(node.progress.finished for node in nodes))
        await a.stop()
        a.start(a.line.replace("cpu,cpu", "cpu"))
        await world.until(lambda: a.progress.finished)
        await a.output("amend --steps 6")
        await world.until(lambda: a.step == 6 and a.progress.finished)
        await trio.sleep(30.0)
        await a.stop()
        assert json.loads(await a.output("export result --json"))["step"] == 6

    play(scenario)
