"""Which members a peer polls, and which answers still count."""

from __future__ import annotations

import random

import pytest

from murmura.protocols.collective.events import AskStatus, FetchState
from murmura.protocols.collective.messages import FragmentStatus, PeerStatus
from murmura.protocols.collective.progress import (
    ASKED_MAX,
    CHECK_S,
    KNOWN_MIN,
    RESUME_POLLS_MAX,
    PeerProgress,
)
from murmura.protocols.ids import PeerID

OWN = PeerID(b"own")
CROWD = tuple(PeerID(b"new%d" % index) for index in range(20))


@pytest.mark.parametrize("known", range(KNOWN_MIN + 2))
def test_many_identities_do_not_outvote_those_who_are_known(known: int) -> None:
    veterans = {PeerID(b"old%d" % index) for index in range(known)}
    progress = PeerProgress(OWN, rng=random.Random(1), is_known=veterans.__contains__)
    progress.start_joining(0.0, counts=True)
    asked = [
        e.peer for e in progress.go_on(CHECK_S, (*CROWD, *veterans), ()) if isinstance(e, AskStatus)
    ]
    if known >= KNOWN_MIN:
        assert set(asked) == veterans
    else:
        assert len(asked) == ASKED_MAX, "they may be all that has gone on"


GROUP = CROWD[:4]
OLD, NEW = b"o" * 16, b"n" * 16
BEFORE, DURING = FragmentStatus(0, (OLD,), 0), FragmentStatus(0, (OLD,), 10)
AFTER = FragmentStatus(10, (NEW, OLD), 0)


def polling():
    progress = PeerProgress(OWN, rng=random.Random(1))
    progress.doubt(0.0)
    assert len(progress.go_on(1.0, GROUP, [DURING])) == len(GROUP)
    return progress


def answer(progress, status):
    for peer in GROUP:
        progress.answered(peer, PeerStatus(10, (status,)))


@pytest.mark.parametrize("status", [BEFORE, DURING])
def test_answers_from_before_a_shared_round_do_not_outvote_its_result(status):
    progress = polling()
    answer(progress, status)
    progress.averaged(0, NEW, (OWN, *GROUP))
    assert progress.go_on(2.0, GROUP, [AFTER]) == []
    assert progress.settled


@pytest.mark.parametrize(
    ("status", "group", "is_behind"),
    [(DURING, GROUP, False), (DURING, (), True), (BEFORE, GROUP, True)],
    ids=["finishing our round", "in a round without us", "gave our round up"],
)
def test_members_outvote_our_new_state_unless_they_are_about_to_have_it(status, group, is_behind):
    progress = polling()
    progress.averaged(0, NEW, (OWN, *group))
    answer(progress, status)
    progress.go_on(2.0, GROUP, [AFTER])
    assert progress.is_behind == is_behind


def test_a_peer_whose_own_round_produces_the_members_state_is_no_longer_behind():
    progress = polling()
    answer(progress, AFTER)
    assert [type(effect) for effect in progress.go_on(2.0, GROUP, [DURING])] == [FetchState]
    progress.averaged(0, NEW, (OWN, *GROUP))
    assert not progress.is_after(0)
    assert not progress.is_far_ahead(0, NEW)


def polls_until_settled(respond):
    """Resume from version 10 beside one member, and count the polls."""
    progress, now_s, polls = PeerProgress(OWN, rng=random.Random(1)), 0.0, 0
    progress.start_joining(now_s, counts=True)
    while progress.is_resuming:
        assert progress.go_on(now_s, GROUP[:1], [AFTER]) == [AskStatus(GROUP[0])]
        respond(progress, GROUP[0])
        assert progress.go_on(now_s, GROUP[:1], [AFTER]) == []
        now_s, polls = progress.wake_at_s, polls + 1
    return polls


@pytest.mark.parametrize(("step", "polls"), [(0, 1), (9, 1), (10, 1), (11, RESUME_POLLS_MAX)])
def test_a_resuming_peer_waits_only_for_a_resuming_member_that_is_further(step, polls):
    status = PeerStatus(step, ())
    assert polls_until_settled(lambda progress, peer: progress.answered(peer, status)) == polls


@pytest.mark.parametrize(("is_loading", "polls"), [(False, 1), (True, RESUME_POLLS_MAX)])
def test_a_resuming_peer_waits_a_limited_time_for_a_loading_member(is_loading, polls):
    assert polls_until_settled(lambda it, peer: it.failed(peer, is_loading=is_loading)) == polls
