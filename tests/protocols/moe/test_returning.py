"""A node that comes back: what it had last it takes back, the rest it leaves to those who had it."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence

import pytest

from murmura.protocols.core import DrainWanted, Tick
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.events import (
    Adopt,
    AnswerHandOver,
    Create,
    Drop,
    Effect,
    FindSnapshots,
    HandedOver,
    HandOverOffered,
    Hosted,
    HostFailed,
    HostRecordsSeen,
    NodesSeen,
    OffersFound,
    Probed,
)
from murmura.protocols.moe.generation import changes, next_generation
from murmura.protocols.moe.messages import Seen, SnapshotOffer
from murmura.protocols.moe.placement import Placement
from murmura.protocols.moe.returning import LEAD_MIN, RETURN_S
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.moe.view import HostRecord
from tests.protocols.moe.samples import FIRST, ME, NEXT, OTHER, RNG, SECOND, STALE, UID, UIDS, offer

MOVED = next_generation(STALE, random.Random(7))
"""In which NEXT has taken that copy over."""


def back(
    offers: Mapping[ExpertUID, SnapshotOffer],
    seen: Mapping[ExpertUID, Sequence[Seen]] | None = None,
    *,
    host_records: Sequence[HostRecord] = (),
    capacity: int = 9,
) -> Placement:
    core = Placement(ME, UIDS, capacity, 1, 10.0, random.Random(1))
    core.restore(0.0, seen or {UID: [Seen(SECOND, ME)]}, offers)
    core.start(0.0)
    core.handle(NodesSeen(0.0, {OTHER: 9}))
    core.handle(HostRecordsSeen(0.1, {UID: host_records} if host_records else {}))
    return core


def find(core: Placement, now_s: float = 0.5) -> list[ExpertUID]:
    return [e.uid for e in core.handle(Tick(now_s)) if isinstance(e, FindSnapshots)]


def found(core: Placement, *offers: tuple[PeerID, SnapshotOffer]) -> Sequence[Effect]:
    return core.handle(OffersFound(0.6, UID, offers))


def test_what_it_had_last_is_taken_back_from_the_newest_copy_at_once() -> None:
    core = back({UID: offer(3)})
    assert find(core) == [UID]
    (adopt,) = found(core, (ME, offer(3)), (OTHER, offer(7)))
    assert isinstance(adopt, Adopt)
    assert (adopt.offer.version, adopt.donors) == (7, (OTHER,))
    assert changes(adopt.epoch) == 3
    core.handle(Hosted(1.0, UID, adopt.epoch))
    assert (core.taken_back, core.adopted, core.created, core.lost) == (1, 0, 0, 0)
    assert core.hosting == {UID: adopt.epoch}


def test_a_newer_copy_that_cannot_be_had_comes_second() -> None:
    core = back({UID: offer(3)})
    find(core)
    found(core, (ME, offer(3)), (OTHER, offer(7)))
    core.handle(HostFailed(1.0, UID))
    assert find(core, 1.5) == [UID]
    (adopt,) = found(core, (ME, offer(3)), (OTHER, offer(7)))
    assert isinstance(adopt, Adopt)
    assert adopt.offer.version == 3


def test_what_another_node_has_gone_on_with_stays_there() -> None:
    third = next_generation(SECOND, RNG)
    core = back({UID: offer(3)}, host_records=[HostRecord(third, OTHER)])
    assert not find(core)
    assert core.taken_back == 0


def test_what_another_node_goes_on_with_while_copies_are_looked_for_stays_there() -> None:
    core = back({UID: offer(3)})
    assert find(core) == [UID]
    core.handle(HostRecordsSeen(0.55, {UID: [HostRecord(next_generation(SECOND, RNG), OTHER)]}))
    assert not found(core, (ME, offer(3)))
    assert not find(core, 1.0)


@pytest.mark.parametrize(("theirs", "taken"), [(20, True), (100 - LEAD_MIN, False), (200, False)])
def test_it_takes_back_what_another_node_has_resumed_from_a_stale_snapshot(
    theirs: int, taken: bool
) -> None:
    fourth = next_generation(next_generation(SECOND, RNG), RNG)
    core = back({UID: offer(100)}, host_records=[HostRecord(fourth, OTHER)])
    assert find(core) == [UID]
    assert core.protects(UID, 0.55)
    effects = found(core, (ME, offer(100)), (OTHER, offer(theirs, host=OTHER, generation=fourth)))
    assert [(e.offer.version, e.epoch > fourth) for e in effects] == [(100, True)] * taken
    assert core.protects(UID, 0.7) == taken


@pytest.mark.parametrize(
    ("version", "seen_last", "taken"), [(100, ME, True), (100, NEXT, False), (LEAD_MIN, ME, False)]
)
def test_an_expert_begun_anew_is_compared_although_its_generation_is_lower(
    version: int, seen_last: PeerID, taken: bool
) -> None:
    anew = offer(version, generation=FIRST)
    seen = sorted([Seen(SECOND, NEXT), Seen(FIRST, ME)], key=lambda s: s.host == seen_last)
    core = back({UID: anew}, {UID: seen}, host_records=[HostRecord(STALE, OTHER)])
    assert find(core) == [UID] * taken
    if taken:
        (adopt,) = found(core, (ME, anew), (OTHER, offer(20, host=OTHER, generation=STALE)))
        assert (adopt.offer, adopt.epoch > STALE) == (anew, True)


def taking_back() -> tuple[Placement, int]:
    """Return a core that is about to host its 100 steps in place of OTHER's 20, and the generation."""
    core = back({UID: offer(100)}, host_records=[HostRecord(STALE, OTHER)])
    find(core)
    (adopt,) = found(core, (ME, offer(100)), (OTHER, offer(20, host=OTHER, generation=STALE)))
    assert isinstance(adopt, Adopt)
    assert adopt.epoch < MOVED
    return core, adopt.epoch


def moved(now_s: float) -> HostRecordsSeen:
    return HostRecordsSeen(now_s, {UID: [HostRecord(MOVED, NEXT)]})


@pytest.mark.parametrize("hosted_first", [True, False])
@pytest.mark.parametrize(("theirs", "taken"), [(20, True), (100, False)])
def test_a_stale_copy_that_changes_hands_meanwhile_is_compared_again(
    hosted_first: bool, theirs: int, taken: bool
) -> None:
    core, generation = taking_back()
    events = [Hosted(1.0, UID, generation), moved(1.0)]
    for event in events if hosted_first else reversed(events):
        effects = core.handle(event)
        assert core.protects(UID, 1.0)
    assert Drop(UID, "superseded") in effects
    assert find(core, 1.5) == [UID]
    ours = offer(110, generation=generation) if hosted_first else offer(100)
    effects = found(core, (ME, ours), (NEXT, offer(theirs, host=NEXT, generation=MOVED)))
    assert [(e.offer, e.epoch > MOVED) for e in effects] == [(ours, True)] * taken
    assert core.protects(UID, 1.6) == taken


def test_it_compares_as_any_host_does_a_minute_after_it_took_an_expert_back() -> None:
    core, generation = taking_back()
    core.handle(Hosted(1.0, UID, generation))
    core.handle(moved(1.0 + RETURN_S))
    assert UID in find(core, 1.5 + RETURN_S)
    theirs = offer(100, host=NEXT, generation=MOVED)
    assert not found(core, (ME, offer(100, generation=generation)), (NEXT, theirs))
    assert not core.to_take_back


def test_what_it_took_back_and_handed_over_is_not_taken_back_again() -> None:
    core, generation = taking_back()
    core.handle(Hosted(1.0, UID, generation))
    core._hand_over(UID, NEXT)
    successor = next_generation(generation, RNG)
    core.handle(HostRecordsSeen(2.0, {UID: [HostRecord(successor, NEXT)]}))
    core.handle(HandedOver(2.1, UID, generation, True, successor))
    assert not core.protects(UID, 2.1)
    assert not find(core, 2.5)


def test_a_stale_copy_is_not_taken_over_in_place_of_its_own() -> None:
    core = back({UID: offer(100)}, host_records=[HostRecord(STALE, OTHER)])
    offered = HandOverOffered(0.2, OTHER, offer(20, host=OTHER, generation=STALE), UID)
    assert core.handle(offered) == [AnswerHandOver(UID)]
    assert find(core) == [UID]


def test_the_host_is_asked_before_it_is_known_to_take_part() -> None:
    core = back({UID: offer(100)}, host_records=[HostRecord(MOVED, NEXT)])
    assert FindSnapshots(UID, (OTHER, NEXT)) in core.handle(Tick(0.5))


def test_a_silent_host_is_asked_again() -> None:
    core = back({UID: offer(100)}, host_records=[HostRecord(STALE, OTHER)])
    find(core)
    assert not found(core, (ME, offer(100)))
    assert find(core, 1.0) == [UID]
    (adopt,) = found(core, (ME, offer(100)), (OTHER, offer(20, host=OTHER, generation=STALE)))
    assert isinstance(adopt, Adopt)


def test_a_silent_host_is_asked_for_a_minute_only() -> None:
    core = back({UID: offer(100)}, host_records=[HostRecord(STALE, OTHER)])
    find(core)
    assert not core.handle(OffersFound(RETURN_S, UID, ((ME, offer(100)),), (OTHER,)))
    assert not core.to_take_back


def test_the_expert_of_a_host_that_died_without_an_answer_is_an_ordinary_orphan() -> None:
    core = back({UID: offer(100)}, host_records=[HostRecord(STALE, OTHER)])
    find(core)
    found(core, (ME, offer(100)))
    core.handle(Probed(0.7, OTHER, False))
    find(core, 1.0)
    assert not found(core, (ME, offer(100)), (NEXT, offer(200, host=OTHER, generation=STALE)))
    assert not core.to_take_back


def test_a_host_that_was_down_and_states_an_expert_again_is_noticed() -> None:
    core = back({})
    core.handle(Probed(1.0, NEXT, False))
    assert not core.has_unlisted_host
    core.handle(moved(2.0))
    assert core.has_unlisted_host
    core.handle(NodesSeen(2.1, {OTHER: 9, NEXT: 9}))
    assert not core.has_unlisted_host


def test_a_later_generation_does_not_replace_much_more_work() -> None:
    core = back({UID: offer(3)}, host_records=[HostRecord(FIRST, OTHER)])
    assert find(core) == [UID]
    assert not found(core, (ME, offer(3)), (OTHER, offer(200, host=OTHER, generation=FIRST)))


def test_an_old_copy_at_a_keeper_does_not_count_as_the_hosts_state() -> None:
    third = next_generation(SECOND, RNG)
    core = back({UID: offer(100)}, host_records=[HostRecord(third, OTHER)])
    assert find(core) == [UID]
    old = PeerID(b"keeper"), offer(20, host=OTHER, generation=third)
    assert not found(core, (ME, offer(100)), old)


def test_what_was_begun_anew_meanwhile_is_taken_back() -> None:
    anew = next_generation(0, random.Random(9))
    core = back({UID: offer(3)}, host_records=[HostRecord(anew, OTHER)])
    assert find(core) == [UID]
    (adopt,) = found(core, (ME, offer(3)), (OTHER, offer(1, host=OTHER, generation=anew)))
    assert isinstance(adopt, Adopt)
    assert adopt.offer.version == 3
    assert changes(adopt.epoch) == 3
    assert not [e for e in core.handle(Hosted(1.0, UID, adopt.epoch)) if isinstance(e, Drop)]


def test_a_first_host_takes_back_what_was_begun_anew_in_a_larger_generation() -> None:
    anew = FIRST + 1
    seen = {UID: [Seen(FIRST, ME)]}
    core = back({UID: offer(3, generation=FIRST)}, seen, host_records=[HostRecord(anew, OTHER)])
    assert find(core) == [UID]
    (adopt,) = found(core, (ME, offer(3, generation=FIRST)))
    assert isinstance(adopt, Adopt)
    assert changes(adopt.epoch) == 2


def test_what_it_had_handed_over_it_does_not_take_back() -> None:
    seen = {UID: [Seen(FIRST, ME), Seen(SECOND, OTHER)]}
    core = back({UID: offer(3, generation=FIRST)}, seen)
    assert not find(core)


def test_it_takes_back_no_more_than_it_has_capacity_for() -> None:
    assert not find(back({UID: offer(3)}, capacity=0))


def test_what_others_had_is_left_to_them_for_a_minute_and_nothing_is_begun_anew() -> None:
    seen = {UID: [Seen(SECOND, OTHER)]}
    core = back({UID: offer(3, host=OTHER)}, seen)
    for second in range(1, int(RETURN_S)):
        assert not find(core, second)
    assert UID in [uid for k in range(20) for uid in find(core, RETURN_S + 1 + k)]
    (adopt,) = found(core, (ME, offer(3, host=OTHER)))
    assert isinstance(adopt, Adopt)


def test_what_somebody_had_since_is_taken_as_ever_when_it_is_orphaned() -> None:
    core = back({}, {UID: [Seen(FIRST, OTHER)]}, host_records=[HostRecord(SECOND, OTHER)])
    core.handle(HostRecordsSeen(3.0, {}))
    assert UID in [uid for k in range(20) for uid in find(core, 5.5 + k)]


def test_a_node_that_was_never_there_waits_for_nobody() -> None:
    core = Placement(ME, UIDS, 9, 1, 10.0, random.Random(1))
    core.restore(0.0, {}, {})
    core.start(0.0)
    core.handle(NodesSeen(0.0, {}))
    core.handle(HostRecordsSeen(0.1, {}))
    assert find(core, 2.5) == UIDS
    assert [type(e) for e in found(core)] == [Create]


def test_a_record_of_who_died_as_well_does_not_make_its_expert_an_orphan_at_once() -> None:
    kept = offer(3, host=OTHER)
    core = back({UID: kept}, {UID: [Seen(SECOND, OTHER)]}, host_records=[HostRecord(SECOND, OTHER)])
    core.handle(HostRecordsSeen(3.0, {}))  # it does not answer: it comes back later than we do
    for second in range(4, int(RETURN_S)):
        assert not find(core, second)
    assert UID in [uid for k in range(20) for uid in find(core, RETURN_S + 1 + k)]


def test_who_has_taken_an_expert_over_is_remembered_before_the_directory_says_so() -> None:
    core = back({UID: offer(3)})
    find(core)
    (adopt,) = found(core, (ME, offer(3)))
    assert isinstance(adopt, Adopt)
    core.handle(Hosted(1.0, UID, adopt.epoch))
    core.handle(DrainWanted(2.0))
    successor = next_generation(adopt.epoch, RNG)
    before = core.sightings
    core.handle(HandedOver(3.0, UID, adopt.epoch, True, successor))
    assert core.seen(UID)[-1] == Seen(successor, OTHER)
    assert core.sightings > before


def test_an_absurd_generation_of_a_successor_is_not_remembered() -> None:
    core = back({UID: offer(3)})
    find(core)
    (adopt,) = found(core, (ME, offer(3)))
    assert isinstance(adopt, Adopt)
    core.handle(Hosted(1.0, UID, adopt.epoch))
    core.handle(DrainWanted(2.0))
    core.handle(HandedOver(3.0, UID, adopt.epoch, True, (1 << 53) - 1))
    assert core.seen(UID)[-1] == Seen(adopt.epoch, ME)


def test_who_adopted_it_meanwhile_takes_it_back_from_a_former_host_who_could_not_know() -> None:
    for _ in range(50):
        late = next_generation(FIRST, RNG, taken_back=True)
        adopted = next_generation(FIRST, RNG)
        core = back(
            {UID: offer(9, generation=adopted)},
            {UID: [Seen(adopted, ME)]},
            host_records=[HostRecord(late, OTHER)],
        )
        assert find(core) == [UID]
        late_again = back(
            {UID: offer(3, generation=FIRST)},
            {UID: [Seen(FIRST, ME)]},
            host_records=[HostRecord(adopted, OTHER)],
        )
        assert not find(late_again)
