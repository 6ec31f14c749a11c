"""Stages that hand each other what they make: the same model as through the trainer, whoever loses what."""

from __future__ import annotations

import dataclasses

import pytest
import trio

from murmura.protocols.run import RunSpec
from tests import virtual_time
from tests.swarm.pipeline.small_swarm import SmallSwarm, call_of, open_swarm, small_run

pytestmark = pytest.mark.trio

FETCH = call_of("stage", op="fetch")


def direct_run(*, steps: int = 6) -> RunSpec:
    run = small_run(stages=3, steps=steps)
    return dataclasses.replace(run, table=dataclasses.replace(run.table, direct=True))


async def six_nodes(swarm: SmallSwarm) -> None:
    for _ in range(6):
        await swarm.node()


def test_stages_train_together_what_one_process_trains() -> None:
    async def main() -> None:
        async with open_swarm(direct_run()) as swarm:
            await six_nodes(swarm)
            fetched = [trio.Event() for _ in swarm.nodes]
            for node, event in zip(swarm.nodes, fetched, strict=True):
                node.at(FETCH, event.set)
            await swarm.finished()
            assert all(event.is_set() for event in fetched)
            swarm.check_equals_reference()

    virtual_time.run(main)


@pytest.mark.parametrize("fault", ["forgets", "crashes", "is cut off"])
def test_what_is_gone_is_made_again(fault: str) -> None:
    """In the moment in which a neighbour asks for it."""

    async def main() -> None:
        async with open_swarm(direct_run(steps=8)) as swarm:
            await six_nodes(swarm)
            await swarm.until_step(2)
            victim = swarm.member_of(1, but=swarm.nodes[0])
            action = {
                "forgets": lambda: victim.peer.direct_transfer.clear(),
                "crashes": victim.crash,
                "is cut off": victim.cut,
            }[fault]
            lost = trio.Event()

            def lose() -> None:
                action()
                lost.set()

            victim.at(FETCH, lose)
            await swarm.until(lost.is_set)
            if fault == "is cut off":
                swarm.nodes.remove(victim)
            await swarm.finished()
            swarm.check_equals_reference()

    virtual_time.run(main)


def test_without_room_all_goes_through_the_trainer() -> None:
    async def main() -> None:
        async with open_swarm(direct_run()) as swarm:
            swarm.room_bytes = 0
            await six_nodes(swarm)
            fetched = trio.Event()
            for node in swarm.nodes:
                node.at(FETCH, fetched.set)
            await swarm.finished()
            assert not fetched.is_set()
            swarm.check_equals_reference()

    virtual_time.run(main)
