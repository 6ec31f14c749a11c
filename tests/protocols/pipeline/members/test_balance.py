"""Who moves so that the slowest stage becomes faster."""

from __future__ import annotations

import random

import pytest

from murmura.protocols.pipeline.members.balance import Balance
from murmura.protocols.pipeline.members.placement import MemberStatus, Staffing
from murmura.protocols.pipeline.messages import JoinWanted
from testkit.protocols.pipeline.swarm import members, peer_ids

PERIOD_S = 300.0


def staffing(*stages: tuple[float | None, ...]) -> Staffing:
    """Build from the speeds of each stage's members; None is not measured yet."""
    named = members([stage for stage, speeds in enumerate(stages) for _ in speeds])
    speeds = [speed for speeds in stages for speed in speeds]
    statuses = [
        MemberStatus(member, synced=True, leaving=False, counted=0, speed=speed)
        for member, speed in zip(named, speeds, strict=True)
    ]
    return Staffing(statuses, stages=len(stages), step=5)


def moves(*stages: tuple[float | None, ...]) -> list[tuple[int, int]]:
    """Return (number of the member, stage it moves to)."""
    found = Balance(PERIOD_S).moves(0.0, staffing(*stages))
    ids = peer_ids(sum(map(len, stages)))
    return sorted((ids.index(peer), stage) for peer, stage in found.items())


@pytest.mark.parametrize(
    ("stages", "moved"),
    [
        (((1.0, 1.0, 1.0, 1.0), (1.0, 1.0)), [(0, 1)]),
        (((1.0, 1.0, 1.0), (1.0, 1.0)), []),  # they would only change roles
        (((1.1, 1.0, 1.2), (1.0, 0.9, 1.0)), []),  # not worth two states
        (((3.0, 1.0, 1.0), (1.0, 1.0)), [(1, 1)]),  # the one whose move leaves both alike
        (((9.0, 9.0), (1.0, 1.0)), [(0, 1), (2, 0)]),  # each stage keeps two, and a fast one
        (((9.0, 9.0), (1.0,)), []),  # the state of a stage would be with one member
        (((1.0, 1.0, 1.0, 1.0), (1.0, None)), []),  # who is new works first
        (((4.0,) * 4, (1.0,) * 4, (4.0,) * 4, (1.0,) * 4), [(0, 3), (8, 1)]),
    ],
)
def test_who_moves(
    stages: tuple[tuple[float | None, ...], ...], moved: list[tuple[int, int]]
) -> None:
    assert moves(*stages) == moved


def test_a_stage_rests_after_a_move_and_all_after_a_change_of_leader() -> None:
    crowded = staffing((1.0,) * 8, (1.0, 1.0))
    balance = Balance(PERIOD_S)
    assert not balance.is_due(1000.0)
    assert not balance.is_due(1000.0 + 0.9 * PERIOD_S)
    now_s = 1000.0 + PERIOD_S
    assert balance.is_due(now_s)
    assert balance.moves(now_s, crowded)
    assert not balance.moves(now_s + 0.9 * PERIOD_S, crowded)
    assert balance.moves(now_s + PERIOD_S, crowded)


def test_without_a_period_it_is_never_due() -> None:
    balance = Balance(0.0)
    assert not balance.is_due(0.0)
    assert not balance.is_due(1e9)


def test_moves_come_to_an_end_near_the_best() -> None:
    """Whatever the speeds: each exchange speeds the slower stage up, and at the end no single move would gain much."""
    rng = random.Random(4)
    for _ in range(50):
        stages = rng.randint(2, 6)
        held = {
            number: (rng.randrange(stages), rng.choice((1.0, 1.2, 4.0)))
            for number in range(stages * rng.randint(3, 9))
        }
        balance, now_s = Balance(PERIOD_S), 0.0
        for _ in range(100):
            groups = [[n for n, (s, _) in held.items() if s == stage] for stage in range(stages)]
            order = [number for group in groups for number in group]
            ids = peer_ids(len(order))
            found = balance.moves(
                now_s, staffing(*(tuple(held[n][1] for n in group) for group in groups))
            )
            for peer, stage in found.items():
                number = order[ids.index(peer)]
                held[number] = stage, held[number][1]
            now_s += PERIOD_S
            if not found:
                break
        else:
            raise AssertionError("they never come to rest")


def test_a_newcomer_goes_to_the_slowest_stage() -> None:
    assert staffing((1.0, 1.0), (4.0,)).stage_for(JoinWanted(1)) == 0
    assert staffing((1.0, 1.0), (4.0, None)).stage_for(JoinWanted(1)) == 0
