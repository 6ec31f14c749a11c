"""A new allowlist has all members, also those that the owner has never met."""

import json

import pytest
import trio

from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


def experts(node):
    return node.status().get("services", {}).get("routed", {}).get("experts")


def test_an_author_who_was_never_online_with_the_owner_keeps_its_expert():
    async def scenario(world):
        run = Run(world, KINDS["routed"])
        owner, member = await run.start(a="", b="")
        await world.until(lambda: experts(owner) == experts(member) == 2)
        await owner.stop()
        await run.join(author := world.node("c"), member)
        await world.until(lambda: experts(member) == 3)
        await author.stop()
        owner.start()
        await world.until(lambda: experts(owner) == 3)
        amended = json.loads(await owner.output("amend --allowlist --json"))
        assert str(author.peer_id) in amended["allowlist"]
        await trio.sleep(30)
        assert experts(owner) == experts(member) == 3

    play(scenario)
