"""Answers and training share a pipeline's stages."""

import itertools
from dataclasses import replace

import pytest
import trio

from murmura.protocols.staged_inference.priority import BURST_S
from testkit.world.kinds import KINDS, Run
from testkit.world.world import play

pytestmark = pytest.mark.slow


def test_answers_go_first_but_cannot_stop_training():
    async def ask(client, times_s):
        while True:
            session = client.open(interactive=True)
            for _ in range(15):
                await client.feed(session, [5])
                times_s.append(trio.current_time())
            client.close(session)

    async def scenario(world):
        kind = KINDS["pipeline, replicas"].with_keys({"training.steps": 500})
        a, _ = await Run(world, replace(kind, layer_s=2.0)).start(a="", b="")
        await world.until(lambda: a.step >= 2)
        await trio.sleep(6 * BURST_S)
        alone = a.step - 2
        times_s = []
        with trio.move_on_after(6 * BURST_S):
            await ask(a.mode.generation(), times_s)
        assert 0.35 * alone <= a.step - 2 - alone < 0.75 * alone
        gaps_s = sorted(end - start for start, end in itertools.pairwise(times_s))
        assert gaps_s[len(gaps_s) * 3 // 4] < 0.5  # a microbatch takes 1.4 s or more
        assert not world.errors

    play(scenario)
