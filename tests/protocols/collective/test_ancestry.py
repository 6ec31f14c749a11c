"""Where two lineages have parted, and who has worked on them."""

import random

import msgpack
import pytest

from murmura.protocols.collective.ancestry import KEPT_MAX, Ancestry
from murmura.protocols.collective.plan import member_name
from murmura.protocols.collective.rounds import FIRST_HASH, hash_after
from murmura.protocols.schema import decode, encode
from murmura.swarm.runtime.calls.endpoints import HEADER_BYTES
from tests.sim.collective.world import peer

ME = member_name(peer(0))
START = Ancestry.of(0, FIRST_HASH), FIRST_HASH, ()


def after(state, *groups):
    """Return (ancestry, line, last group) after a round of ten steps with each group."""
    ancestry, lineage_hash, last = state
    for group in groups:
        version, peers = ancestry.version + 10, list(map(peer, group))
        lineage_hash = hash_after(lineage_hash, version, peers)
        names = list(map(member_name, peers))
        ancestry, last = (
            ancestry.after(version, lineage_hash, names, is_new_group=group != last),
            group,
        )
    return ancestry, lineage_hash, last


@pytest.mark.parametrize("seed", range(20))
def test_the_fork_is_found_however_members_move_between_the_sides(seed):
    rng = random.Random(seed)

    def groups():
        drawn = (tuple(sorted(rng.sample(range(5), rng.randint(1, 3)))) for _ in range(4))
        return [group for group in drawn for _ in range(rng.randint(1, 12))]

    shared = after(START, *groups())
    ours, theirs = after(shared, (0,), *groups())[0], after(shared, (1,), *groups())[0]
    assert ours.parted_at(theirs, ME) == theirs.parted_at(ours, ME) == shared[0].version
    assert shared[0].parted_at(theirs, ME) == shared[0].version, "a descendant lacks nothing"


def test_a_crowd_of_new_identities_neither_erases_old_members_nor_outgrows_a_message():
    early = after(START, (0, 1), (0, 1))
    crowded = after(early, *((number,) for number in range(2, 2 * KEPT_MAX)))[0]
    assert crowded.until(ME) == 20
    assert crowded.until(member_name(peer(2 * KEPT_MAX - 1))) == crowded.version
    assert len(msgpack.packb(encode(crowded))) < 0.9 * HEADER_BYTES
    assert decode(Ancestry, encode(crowded)) == crowded
    assert after(early, (0,), (0,))[0].parted_at(crowded, ME) == 20, "by our last round there"


def test_an_adopted_ancestry_ends_at_the_adopted_state_and_keeps_our_members():
    shared = after(START, (0, 1))
    ours, theirs = after(shared, (0, 2))[0], after(shared, (1,), (1,), (1, 3))[0]
    joined = ours.replaced_by(theirs, 20, parted_at=10)
    assert [period.since for period in joined.periods] == [0, 0, 10]
    assert [joined.until(member_name(peer(number))) for number in range(3)] == [10, 20, 10]


def test_an_adopted_ancestry_is_open_only_if_both_were():
    ours, theirs = after(START, (0,))[0], after(START, (1,), (1,))[0]
    assert ours.opened().replaced_by(theirs.opened(), 20, 0).is_open
    assert not ours.opened().replaced_by(theirs, 20, 0).is_open
    assert not ours.replaced_by(theirs.opened(), 20, 0).is_open


def test_work_alone_is_left_behind_even_if_its_start_came_without_an_ancestry():
    donor, me = b"d" * 8, b"m" * 8
    theirs = Ancestry.of(0, b"0").after(1, b"1", [donor], is_new_group=True)
    theirs = theirs.after(16, b"16", [donor], is_new_group=False)
    fetched = Ancestry.of(3, b"3", [donor])
    assert fetched.parted_at(theirs, me) is None
    assert fetched.after(12, b"12", [me], is_new_group=True).parted_at(theirs, me) == 3
