"""A shutdown waits for the last checkpoint while its bytes are moving."""

from __future__ import annotations

import math
import random
from types import SimpleNamespace

import pytest
import trio
import trio.testing

from murmura.node.machine.lifecycle.overtime import Overtime
from murmura.node.services import ServiceGroup
from murmura.swarm.runtime.hosting.progress import advance


@pytest.mark.parametrize(
    ("chunks", "then_s", "ends_s"),
    [(1, 0, 7), (100, 0, 700), (10, math.inf, 70 + 30), (0, math.inf, 20)],
    ids=["quick", "large", "stalls", "never-begins"],
)
def test_the_drain_ends(chunks, then_s, ends_s):
    killed_at_s = [25.0]

    def extend(seconds):
        assert trio.current_time() < killed_at_s[-1]
        killed_at_s.append(trio.current_time() + seconds)

    async def run(task_status):
        await trio.sleep_forever()

    async def save():
        for _ in range(chunks):
            await trio.sleep(7)
            advance()
        await trio.sleep(then_s)

    async def main():
        overtime, group = Overtime(30.0, extend), ServiceGroup(random.Random(0))
        service = SimpleNamespace(
            name="training",
            run=run,
            drain=lambda _: overtime.cover(save),
        )
        async with trio.open_nursery() as nursery:
            nursery.start_soon(group.keep_running, service)
            await trio.testing.wait_all_tasks_blocked()
            await group.drain(20.0, overtime.wait)
            nursery.cancel_scope.cancel()
        assert not overtime.is_saving()
        assert ends_s <= trio.current_time() < min(ends_s + 1, killed_at_s[-1])

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
