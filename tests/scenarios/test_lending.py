"""A lender changes hours and limits in each mode, and keeps the credit for earlier runs."""

import time

import pytest
import trio

from murmura.node.machine.host.clock import unix_s
from murmura.node.modes import MODES
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", MODES)
def test_hours_and_limits_change_during_training(mode):
    async def scenario(world):
        kind = next(kind for kind in KINDS.values() if kind.mode == mode)
        run = Run(world, kind.with_keys({"training.steps": 1000}))
        *_, lender = await run.start(a="", b="", c="--upload-mbit-s 90")
        await world.until(lambda: lender.step)
        daemon = lender.daemon
        await lender.output("config set upload_mbit_s 50")
        assert lender.status()["limits"]["upload_mbit_s"] == 50
        assert lender.daemon is daemon
        hour = time.localtime(unix_s()).tm_hour
        await lender.output(f"config set schedule_hours {(hour + 8) % 24}-{(hour + 9) % 24}")
        await world.until(lambda: lender.daemon is not daemon and lender.is_paused)
        assert "still paused" in await lender.output("resume")
        await lender.output("resume --now")
        await lender.kill()
        lender.start()
        await world.until(lambda: lender.step)
        step = lender.step
        await world.until(lambda: lender.step > step)
        assert lender.status()["limits"]["upload_mbit_s"] == 50
        assert 0 < lender.status()["run"]["learning_rate"] <= lender.run.optimizer.lr

    play(scenario)


async def restarting_node(world):
    (node,) = await Run(world, KINDS["collective"]).start(a="")
    await world.until(lambda: node.step)
    daemon = node.daemon
    await node.output("pause --no-wait")
    await world.until(lambda: node.daemon is not daemon)
    assert node.participation is None
    return node


@pytest.mark.parametrize(
    ("command", "answer"),
    [("status", "paused"), ("resume", "resumed"), ("config set upload_mbit_s 5", "applies now")],
)
def test_a_command_waits_for_a_node_that_restarts_itself(command, answer):
    async def scenario(world):
        node = await restarting_node(world)
        assert answer in (await node.murmura(command)).stdout

    play(scenario)


def test_a_node_that_is_killed_while_it_restarts_is_soon_reported_as_stopped():
    async def scenario(world):
        node = await restarting_node(world)
        await node.kill()
        with trio.fail_after(40):
            assert "no node is running" in (await node.murmura("status")).stderr

    play(scenario)


def test_a_changed_rate_is_divided_among_the_devices():
    async def scenario(world):
        (node,) = await Run(world, KINDS["pipeline, replicas"]).start(a="--device cpu,cpu")
        await world.until(lambda: node.step)
        await node.output("config set upload_mbit_s 50")

        def rates():
            return [n.status().get("limits", {}).get("upload_mbit_s") for n in node.with_further]

        await world.until(lambda: rates() == [25, 25])

    play(scenario)


def test_the_lifetime_contribution_includes_stored_and_removed_runs():
    async def scenario(world):
        node = world.node("a")
        tokens = 0
        for count, name in enumerate(("first", "second", "third"), 1):
            await Run(world, KINDS["collective"].with_keys({"training.steps": 8}), name).found(node)
            await world.until(lambda: node.progress.finished)
            await trio.sleep(3)
            table = node.status()["services"]["contributions"]
            tokens += sum(row["accepted"] + row["unconfirmed"] for row in table["contributors"])
            assert table["lifetime"] == {
                "runs": count,
                "work": {"tokens": pytest.approx(tokens, abs=3)},
            }
            await node.stop()
            if name == "second":
                await node.output("runs rm first --yes")

    play(scenario)
