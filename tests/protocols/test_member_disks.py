"""The furthest state of a pipeline, from what its members have stored."""

from murmura.protocols.owner.amendments.disks import Disk, Furthest, State, furthest
from testkit.protocols.pipeline.swarm import peer_ids

OWNER, MEMBER = peer_ids(2)
PARTS = ("stage/0", "stage/1")


def whole(step):
    return [State(step, 0, part) for part in PARTS]


def survey(own, other):
    disks = {OWNER: Disk(bytes(32), tuple(own)), MEMBER: Disk(bytes(32), tuple(other))}
    return furthest(disks, OWNER, PARTS)


def test_a_members_complete_copy_wins_over_the_owners():
    found = survey(whole(1), [*whole(82), State(90, 0, PARTS[1])])
    assert found == Furthest(complete=82, holder=MEMBER, reached=90, has_witness=True)


def test_stages_on_two_disks_combine_only_within_one_term():
    own = [State(9, 0, PARTS[0])]
    assert survey(own, [State(9, 0, PARTS[1])]).complete == 9
    assert survey(own, [State(9, 1, PARTS[1])]).complete == 0


def test_a_member_that_is_new_or_left_before_the_owner_is_no_witness():
    assert not survey(whole(5), []).has_witness
    assert not survey(whole(5), whole(4)).has_witness
