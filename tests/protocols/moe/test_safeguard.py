"""A trained expert is awaited, and its furthest state wins."""

import random

import pytest

from murmura.protocols.core import Tick
from murmura.protocols.moe.events import (
    Adopt,
    Create,
    FindSnapshots,
    GivenUp,
    Hosted,
    HostRecordsSeen,
    NodesSeen,
    OffersFound,
)
from murmura.protocols.moe.messages import Seen
from murmura.protocols.moe.placement import Placement
from murmura.protocols.moe.safeguard import Safeguard
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord
from tests.protocols.moe.samples import FIRST, ME, NEXT, OTHER, SECOND, STALE, UID, offer

BACKUP = offer(5, host=NEXT)


def core_of(*, others=(OTHER,), saw_host=True, stored=None, **known):
    """Return a core of a trained run, in which the expert's host NEXT is gone."""
    safeguard = Safeguard(is_trained=stored is None, **known)
    core = Placement(ME, [UID], 1, 1, 1e9, random.Random(1), safeguard=safeguard)
    core.restore(0.0, {}, {UID: stored} if stored else {})
    core.handle(NodesSeen(0.0, dict.fromkeys(others, 0)))
    if saw_host:
        core.handle(HostRecordsSeen(0.0, {UID: [HostRecord(SECOND, NEXT)]}))
    core.handle(HostRecordsSeen(1.0, {}))
    return core


def decision(core, *offers, since_s=10, **more):
    """Answer its queries for ten minutes, and return what it does."""
    for now_s in range(since_s, since_s + 600, 5):
        asks = any(isinstance(effect, FindSnapshots) for effect in core.handle(Tick(now_s)))
        if asks and (effects := core.handle(OffersFound(now_s, UID, offers, **more))):
            return effects[0]
    return None


@pytest.mark.parametrize("others", [(), (OTHER,)])
def test_only_an_operator_has_an_expert_reinitialized(others):
    core = core_of(others=others)
    assert decision(core) is None
    core.handle(GivenUp(700.0, UID))
    created = decision(core, since_s=700)
    assert isinstance(created, Create)
    assert created.lost


@pytest.mark.parametrize(
    ("saw_host", "members", "known", "has_no_copy"),
    [
        (False, [], {}, True),
        (True, [], {}, False),
        (False, [OTHER], {}, False),
        (False, [], {"final_versions": {UID: 9}}, False),
        (False, [], {"is_final_unknown": True}, False),
    ],
)
def test_an_unsaved_expert_has_no_copy_only_in_a_lone_unfinished_run(
    saw_host, members, known, has_no_copy
):
    core = core_of(others=(), saw_host=saw_host, never_saved={UID}, **known)
    core.safeguard.heard(members, 2.0)
    assert (UID in core.safeguard.without_any_copy(core.memories, ME)) == has_no_copy


def test_giving_up_ends_when_the_host_returns():
    core = core_of()
    core.handle(GivenUp(2.0, UID))
    core.handle(HostRecordsSeen(3.0, {UID: [HostRecord(SECOND, NEXT)]}))
    core.handle(GivenUp(3.5, UID))
    core.handle(HostRecordsSeen(4.0, {}))
    assert decision(core) is None


@pytest.mark.parametrize("others", [(), (OTHER,)])
def test_a_node_that_restarts_in_isolation_adopts_nothing_until_a_member_answers(others):
    core = core_of(others=others, stored=BACKUP)
    assert decision(core, (ME, BACKUP), silent=others) is None
    core.handle(NodesSeen(700.0, {OTHER: 0}))
    assert decision(core, (ME, BACKUP), since_s=700).offer == BACKUP


@pytest.mark.parametrize(
    ("breaks_tie", "heard", "adopts"),
    [
        (True, {0: [NEXT], 500: []}, True),
        (False, {0: [NEXT]}, False),
        (True, {}, False),
        (True, {0: [OTHER]}, False),
        (True, {0: [NEXT, OTHER], 30: [NEXT], 500: []}, False),
        (True, {0: [NEXT, OTHER], 90: [NEXT]}, True),
    ],
)
def test_an_isolated_node_adopts_only_as_the_founder_of_two(breaks_tie, heard, adopts):
    core = core_of(others=(), needs_all=True, is_training=True, breaks_tie=breaks_tie)
    for now_s, members in heard.items():
        core.safeguard.heard(members, now_s)
    assert isinstance(decision(core, (ME, BACKUP), since_s=500), Adopt) == adopts


@pytest.mark.parametrize("is_training", [True, False])
def test_the_other_of_two_adopts_what_it_would_route_around_and_defers_the_end(is_training):
    core = core_of(others=(), is_training=is_training)
    core.safeguard.heard([NEXT], 0)
    assert isinstance(decision(core, (ME, BACKUP)), Adopt) == is_training
    core.safeguard.heard([NEXT], 20)
    assert core.safeguard.deferred_to == (NEXT if is_training else None)
    core.safeguard.heard([NEXT], 700)
    assert core.safeguard.deferred_to is None


def test_after_an_outage_a_host_gets_time_to_reconnect():
    core = core_of()
    for now_s, silent, adopts in ((10, (OTHER,), False), (15, (), False), (30, (), True)):
        core.handle(Tick(now_s))
        assert bool(core.handle(OffersFound(now_s, UID, ((ME, BACKUP),), silent))) == adopts


def test_members_that_stopped_first_wait_for_the_one_that_took_their_experts():
    handed_over = offer(5, generation=FIRST)
    core = core_of(saw_host=False)
    core.restore(0.0, {UID: [Seen(FIRST, ME), Seen(SECOND, NEXT)]}, {UID: handed_over})
    assert decision(core, (ME, handed_over)) is None


def test_a_new_member_creates_only_an_expert_that_cannot_have_been_trained():
    assert isinstance(decision(core_of(saw_host=False)), Create)
    assert decision(core_of(saw_host=False, needs_all=True)) is None
    core = core_of(saw_host=False)
    assert decision(core, seen=((OTHER, Seen(SECOND, NEXT)),)) is None
    assert core.memories[UID].last_known.host == NEXT


def test_a_finished_run_takes_only_a_backup_that_is_known_to_be_final():
    assert isinstance(decision(core_of(final_versions={UID: 5}), (OTHER, BACKUP)), Adopt)
    assert decision(core_of(final_versions={UID: 6}), (OTHER, BACKUP)) is None
    assert decision(core_of(is_final_unknown=True), (OTHER, BACKUP)) is None


@pytest.mark.parametrize(
    ("needs_all", "rival", "theirs", "wins"),
    [
        (True, SECOND, 19, True),
        (True, SECOND, 20, False),
        (False, FIRST + 1, 0, True),
        (False, FIRST + 1, 21, False),
    ],
)
def test_after_a_partition_the_further_state_wins(needs_all, rival, theirs, wins):
    core = core_of(saw_host=False, needs_all=needs_all)
    core.handle(Hosted(2.0, UID, FIRST))
    core.handle(HostRecordsSeen(9.0, {UID: [HostRecord(rival, OTHER)]}))
    assert core.protects(UID, 9.0)
    ours = offer(20, generation=FIRST)
    taken = decision(core, (ME, ours), (OTHER, offer(theirs, host=OTHER, generation=rival)))
    assert (taken and (taken.offer, taken.epoch > rival)) == ((ours, True) if wins else None)


def test_a_returning_host_continues_from_a_successor_that_has_come_and_gone():
    core = core_of(saw_host=False, stored=offer(5))
    further = offer(9, host=NEXT, generation=STALE)
    assert decision(core, (ME, offer(5)), (OTHER, further)).offer == further


@pytest.mark.parametrize(("reconnects_s", "asks_s"), [(1, 1), (6, 6), (99, 15)])
def test_a_restarted_host_lets_its_keepers_reconnect_before_it_resumes(reconnects_s, asks_s):
    theirs = ExpertUID("ffn0", (0, 1))
    core = Placement(ME, [UID, theirs], 1, 1, 1e9, random.Random(1))
    core.restore(0.0, {theirs: [Seen(FIRST, OTHER)]}, {UID: offer(5)})
    core.handle(HostRecordsSeen(0.0, {}))
    for now_s in range(1, 30):
        core.handle(NodesSeen(now_s, {OTHER: 1} if now_s >= reconnects_s else {}))
        if any(isinstance(effect, FindSnapshots) for effect in core.handle(Tick(now_s))):
            break
    assert now_s == asks_s


def test_a_failover_adopts_a_backup_in_isolation_but_reinitializes_nothing():
    assert decision(core_of(others=(), failover_s=700), (ME, BACKUP)) is None
    assert decision(core_of(others=(), failover_s=300), (ME, BACKUP)).offer == BACKUP
    assert decision(core_of(others=(), failover_s=300)) is None
