"""Fast machines end up on the stages that were cut for them, in whatever order they arrive."""

import dataclasses
import itertools

import pytest

from murmura.protocols.pipeline.members.matching import Rating, moves_by_speed
from murmura.protocols.pipeline.view import Member
from testkit import virtual_time
from testkit.fakes.signer import SeededSigner
from testkit.swarm.pipeline.small_swarm import open_swarm, small_run

MEMBERS = [Member(SeededSigner(stage).peer_id, 0, stage, 0) for stage in range(3)]


def stages_of(ratings, speeds):
    rated = {m.peer: rating for m, rating in zip(MEMBERS, ratings, strict=True) if rating}
    moves = moves_by_speed(MEMBERS, rated, speeds)
    return [moves.get(member.peer, member.stage) for member in MEMBERS]


@pytest.mark.parametrize("flops", list(itertools.permutations((1, 2, 4))))
def test_each_machine_gets_the_stage_of_its_rank(flops):
    speeds = (2, 4, 1)
    assert stages_of(map(Rating, flops), speeds) == list(map(speeds.index, flops))


@pytest.mark.parametrize("last", [None, Rating(1.05), Rating(9, fits=(1, 2))])
def test_a_choice_of_stage_noise_and_too_little_memory_prevent_a_move(last):
    assert stages_of([Rating(1), Rating(1), last], (2, 1, 1)) == [0, 1, 2]


@pytest.mark.slow
def test_a_slow_founder_gives_the_large_stage_to_a_later_machine():
    run = small_run(replicas=1, stages=3, steps=2)
    run = dataclasses.replace(run, table=dataclasses.replace(run.table, speeds=(2.0, 1.0, 1.0)))

    async def main():
        async with open_swarm(run) as swarm:
            nodes = [await swarm.node(flops=flops) for flops in (1e12, 2e12, 1e12)]
            await swarm.finished()
            assert swarm.member_of(0) is nodes[1]
            swarm.check_equals_reference()

    virtual_time.run(main)
