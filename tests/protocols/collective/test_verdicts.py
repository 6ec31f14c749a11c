"""Whose outer state is taken."""

from __future__ import annotations

from murmura.protocols.collective.messages import FragmentStatus, PeerStatus
from murmura.protocols.collective.verdicts import judge, step_of
from tests.protocols.collective.samples import OWN, at
from tests.sim.collective.world import peer

MINE = at("b", "a")
AHEAD = at("c", "b", "a")
FORK = at("x", "a")


def verdict(mine: FragmentStatus, *found: FragmentStatus, counts: bool = True) -> str | None:
    said = {peer(number): status for number, status in enumerate(found)}
    result = judge(OWN, mine, said, counts=counts)
    return result.lineage_hash.decode()[0] if result is not None else None


def test_who_is_behind_follows() -> None:
    assert verdict(MINE, AHEAD) == "c"
    assert verdict(MINE, AHEAD, AHEAD, MINE) == "c"
    assert verdict(MINE, AHEAD, at("d", "c", "b"), at("d", "c", "b")) == "d"


def test_who_is_where_the_others_are_stays() -> None:
    assert verdict(MINE) is None
    assert verdict(MINE, MINE, MINE) is None
    assert verdict(AHEAD, MINE) is None, "the other one is behind"


def test_one_against_several_moves_nobody() -> None:
    assert verdict(MINE, AHEAD, MINE, MINE) is None
    assert verdict(MINE, FORK, MINE) is None


def test_of_two_sides_the_smaller_gives_way() -> None:
    assert verdict(MINE, FORK, FORK) == "x"
    assert verdict(MINE, FORK, FORK, MINE, MINE) is None
    assert verdict(MINE, FORK, FORK, MINE) == "x", (
        "as many: the side with the smallest PeerID stays"
    )
    assert verdict(MINE, MINE, FORK, FORK) is None


def test_who_alone_went_on_comes_back_to_several() -> None:
    assert verdict(AHEAD, MINE, MINE) == "b"


def test_a_newcomer_takes_what_most_have() -> None:
    assert verdict(at("0"), MINE, counts=False) == "b"
    assert verdict(at("0"), MINE, FORK, FORK, counts=False) == "x"
    assert verdict(MINE, MINE, counts=False) is None


def test_one_liar_does_not_say_where_the_run_is() -> None:
    def status(step: int) -> PeerStatus:
        return PeerStatus(step, (MINE,))

    assert step_of({peer(1): status(10), peer(2): status(12), peer(3): status(10**9)}) == 12
    assert step_of({peer(1): status(10), peer(2): status(10**9)}) == 10
    assert step_of({peer(1): PeerStatus(0, ())}) == 0


def test_of_two_final_models_the_earlier_stays_whatever_its_version() -> None:
    for version in (MINE.version - 1, MINE.version, MINE.version + 1):
        found = {peer(0): FragmentStatus(version, FORK.lines, 0)}
        assert judge(OWN, MINE, found, counts=True, finished_first={peer(0): True})
        assert not judge(OWN, MINE, found, counts=True, finished_first={peer(0): False})
