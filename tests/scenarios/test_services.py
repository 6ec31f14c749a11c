"""Every service of a real daemon recovers from a crash."""

import pytest
import trio

from murmura.node.modes import MODES
from testkit.world.kinds import KINDS, Run
from testkit.world.relay import Relay
from testkit.world.world import play

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("mode", sorted(MODES))
def test_a_run_finishes_after_each_service_has_crashed(mode):
    async def scenario(world):
        token = Relay(world.internet).token.to_text()
        nodes = await Run(world, KINDS[mode]).start(a=f"--relay-token {token}", b="", c="")
        owner = nodes[0]
        await world.until(lambda: owner.step >= 2)
        services = owner.services()
        assert {mode, "relay", "team"} <= set(services)
        for name in services:
            owner.crash(name)
            await trio.sleep(2)
        await world.until(lambda: all(node.progress.finished for node in nodes))
        status = owner.status()
        assert status["unhealthy_reasons"] == []
        assert all(status["services"][name]["restarts"] for name in services)
        failures = [line for line in owner.log if line.startswith("service failed")]
        # A pipeline rolls back by restarting its service.
        assert all("InjectedError" in line for line in failures)
        assert not world.errors

    play(scenario)


def test_an_export_uses_the_disk_if_training_ends_meanwhile():
    async def scenario(world):
        (node,) = await Run(world, KINDS["gossip"]).start(a="--checkpoint-every-steps 1")
        await world.until(lambda: node.step >= 10)
        compute = node.participation.training._resources.compute

        async def slow_export(path, options):
            node.crash("gossip")
            await trio.sleep(10)
            return await compute.run_own(dict)

        node.mode.export = slow_export
        command = await node.murmura("export model")
        assert command.code == 0
        assert "from the stored checkpoints" in command.stderr
        assert not world.errors

    play(scenario)
