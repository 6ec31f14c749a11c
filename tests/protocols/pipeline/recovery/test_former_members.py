"""Who may have something to go on from, who of them is missing, and whose word counts."""

from __future__ import annotations

import dataclasses

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.recovery.former_members import (
    FORMER_MEMBERS_MAX,
    Circle,
    FormerMembers,
    continues_from,
)
from murmura.protocols.pipeline.recovery.resume_quorum import ResumeQuorum
from murmura.protocols.pipeline.view import Fork, Member, Record, View
from testkit.protocols.pipeline.swarm import peer_ids

A, B, C, D = peer_ids(4)


def record(index: int, *members: PeerID, let_go: tuple[PeerID, ...] = (), term: int = 0) -> Record:
    found = tuple(Member(peer, 1, 0, 0) for peer in sorted(members))
    return Record(
        index=index, epoch=term, step=index, lead=A, members=found, let_go=tuple(sorted(let_go))
    )


def named(since: Record, *records: Record) -> set[PeerID]:
    former_members = FormerMembers(since)
    for found in records:
        former_members.add(found)
    return set(former_members.peers)


def test_all_that_were_members_since_the_oldest_checkpoint_may_have_something() -> None:
    journal = [record(1, A, D), record(2, A, B), record(3, A, B, C), record(4, A, C), record(5, A)]
    assert named(journal[2], *journal) == {A, B, C}


def test_who_left_by_the_record_of_the_oldest_checkpoint_has_that_step_too() -> None:
    assert named(record(2, A), record(0, A, D), record(1, A, B), record(2, A)) == {A, B}
    assert named(record(2, A, let_go=(C,)), record(2, A, let_go=(C,))) == {A, C}


def test_a_node_without_a_checkpoint_listens_to_all_its_former_members():
    assert named(None, record(3, A, B, C), record(4, B, C), record(5, C)) == {A, B, C}


def test_of_very_many_those_named_last_are_kept() -> None:
    former_members = FormerMembers(record(0))
    many = peer_ids(FORMER_MEMBERS_MAX + 5)
    for index, peer in enumerate(many):
        former_members.add(record(index, peer))
    assert former_members.peers == tuple(many[5:])


def test_a_run_contains_ours_when_nothing_of_it_is_lost() -> None:
    ours = record(9, A, B)
    assert continues_from(record(10, B), ours)
    assert not continues_from(record(8, B), ours), "it does not know what we know"
    word = record(99, B, term=1 << 60)
    for step, expected in ((9, True), (8, False)):
        fork = Fork(epoch=1 << 60, after=0, step=step)
        assert continues_from(dataclasses.replace(word, forks=(fork,)), ours) is expected


def resume_quorum(*present: PeerID, mute: tuple[PeerID, ...] = ()) -> ResumeQuorum:
    """Three left last, the fourth before them."""
    members = View(Member(peer, 1, 0, 0) for peer in (A, B, C))
    voting = [peer for peer in present if peer not in mute]
    return ResumeQuorum(members=members, others={D}, present=set(present), voting=voting)


def test_who_left_before_makes_no_majority() -> None:
    assert not resume_quorum(A, D).is_quorum
    assert resume_quorum(A, B).is_quorum


def test_who_is_away_is_waited_for_longer_when_a_newer_step_may_become_whole() -> None:
    settles, longer = (
        resume_quorum(A, B).patience_silences(newer=newer) for newer in (False, True)
    )
    assert 0.0 < settles < longer
    assert resume_quorum(A, B, C).patience_silences(newer=False) == 0.0
    assert resume_quorum(A, B, C).patience_silences(newer=True) == longer, (
        "the fourth may have the rest"
    )
    assert resume_quorum(A, B, C, D).patience_silences(newer=True) == 0.0


def test_the_missing_are_named_and_so_is_the_way_out() -> None:
    said = resume_quorum(A, D).no_majority(7)
    assert "2 of 3 members are missing;" in said
    assert "`murmura run --new-epoch` resumes from step 7 without them" in said
    assert B.short in said
    assert C.short in said
    assert D.short not in said
    assert "1 of 3 members are missing, 1 cannot read" in resume_quorum(
        A, B, mute=(B,)
    ).no_majority(7)


def test_who_may_have_a_stage_is_named() -> None:
    assert resume_quorum(A, B, C).no_stages("nobody has stage 1") == (
        f"nobody has stage 1; still missing: {D.short}"
    )
    assert (
        resume_quorum(A, B, C, D)
        .no_stages("nobody has stage 1")
        .endswith("and no member is missing")
    )


def test_introductions_are_bounded() -> None:
    circle = Circle(A, 1, (), silence_s=1.0)
    for number in range(FORMER_MEMBERS_MAX + 1):
        circle.meet([PeerID(b"peer %d" % number)])
    assert len(circle.introduced) == FORMER_MEMBERS_MAX
