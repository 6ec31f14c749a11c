"""Status names the member without which a pipeline cannot continue."""

import pytest

from testkit.node.collective_runs import play, until
from testkit.node.short_runs import start, write_run

pytestmark = [pytest.mark.trio, pytest.mark.slow]


@pytest.mark.parametrize("graceful", [True, False])
@pytest.mark.parametrize("stage", [0, 1])
def test_the_only_holder_of_a_stage_is_named_when_it_is_gone(tmp_path, stage, graceful):
    write_run(tmp_path, "pipeline", nodes=2, steps=100_000)

    async def script(world):
        first = await start(world, "one")
        members = [first, await start(world, "two", joins=first[0])]
        node, leaving = members.pop(stage)
        _, staying = members.pop()
        assert "holder" not in str(await until(staying, lambda status: status["step"]))
        if graceful:
            await leaving.drain(3.0)
        world.network.crash(node.peer_id)
        named = f"{node.peer_id.short}, the only holder of stage {stage}"
        await until(staying, lambda status: named in str(status["waiting_for"]))

    play(tmp_path, script)
