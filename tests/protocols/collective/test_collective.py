"""The core: several of them in virtual time. What is trained is averaged once, whoever is late, slow, new or cut off."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from murmura.protocols.collective.events import (
    AskStatus,
    BeginRound,
    RoundBegun,
    RoundMissed,
    StateFailed,
    StatusAnswered,
)
from murmura.protocols.collective.fixed import fixed_collective
from murmura.protocols.collective.fragments import Schedule
from murmura.protocols.collective.joining import Calls
from murmura.protocols.collective.messages import PeerStatus, RoundBegins
from murmura.protocols.collective.rounds import FIRST_HASH, Fragment
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.collective.state import PeerOptions
from murmura.protocols.core import ContactsFound, Received, Tick, Trained
from murmura.protocols.ids import PeerID
from tests.sim.collective.world import Node, World, peer


def hashes(world: World) -> set[tuple[bytes, ...]]:
    """Return the outer states that there are: one, where all agree."""
    return {tuple(f.lineage_hash for f in node.core.state.fragments) for node in present(world)}


def present(world: World) -> list[Node]:
    return [node for node in world.nodes.values() if node.alive and not node.left]


def work(world: World) -> Counter[PeerID]:
    """Return whose steps are in the outer state of fragment 0, which is everybody's."""
    (first, *others) = [node.work for node in present(world)]
    assert all(other == first for other in others)
    return first[0]


def started(spec: CollectiveSpec, *, peers: int, steps: int, step_s: dict[int, float] | None = None) -> World:  # fmt: skip
    world = World(spec, steps=steps)
    for number in range(peers):
        world.add(number, founds=number == 0, step_s=(step_s or {}).get(number, 1.0))
    return world


SPECS = [
    CollectiveSpec(local_steps=10),
    CollectiveSpec(local_steps=10, fragments=3, overlap_steps=1),
    CollectiveSpec(local_steps=10, fragments=2, overlap_steps=2, overlap_steps_max=6),
]


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("peers", [1, 2, 5])
def test_every_step_of_every_peer_is_averaged_once(spec: CollectiveSpec, peers: int) -> None:
    world = started(spec, peers=peers, steps=103)
    world.run(600.0)
    assert all(node.core.finished for node in present(world))
    assert len(hashes(world)) == 1
    assert work(world) == Counter({peer(i): 103 for i in range(peers)})
    assert not any(node.core.state.missed for node in present(world))


def test_each_fragment_is_averaged_at_its_own_steps() -> None:
    world = started(SPECS[1], peers=2, steps=40)
    world.run(200.0)
    begun = [(b.version, b.fragment) for b in world.nodes[peer(0)].begun]
    assert begun[:6] == [(3, 0), (6, 1), (10, 2), (13, 0), (16, 1), (20, 2)]


def test_a_missed_round_changes_nothing_and_its_work_goes_into_the_next() -> None:
    world = started(SPECS[0], peers=3, steps=50)
    world.missing = lambda who, fragment, version: version == 20
    world.run(300.0)
    assert all(node.core.state.missed == 1 for node in present(world))
    assert [b.weight for b in world.nodes[peer(1)].begun] == [10, 10, 20, 10, 10]
    assert work(world) == Counter({peer(i): 50 for i in range(3)})


def test_who_alone_misses_a_round_takes_over_the_others_state_and_loses_no_work() -> None:
    world = started(SPECS[1], peers=4, steps=60)
    world.missing = lambda who, fragment, version: who == peer(2) and version == 26
    world.run(300.0)
    assert world.nodes[peer(2)].core.state.missed == 1
    assert world.nodes[peer(2)].core.state.progress.adoptions == 1
    assert len(hashes(world)) == 1
    assert work(world) == Counter({peer(i): 60 for i in range(4)})
    assert world.nodes[peer(2)].work[1][peer(2)] == 60


def test_who_misses_a_round_leads_the_others_past_none_that_they_need() -> None:
    spec = CollectiveSpec(local_steps=8)
    world = started(spec, peers=4, steps=800, step_s=dict.fromkeys(range(4), 0.01))
    for node in world.nodes.values():
        node.exchange_s = 0.05
    world.missing = lambda who, fragment, version: who == peer(2) and version in (40, 400)
    world.run(100.0)
    assert world.nodes[peer(2)].core.state.missed >= 2
    assert all(
        node.core.state.rounds >= 90 for node in present(world) if node is not world.nodes[peer(2)]
    )
    assert len(hashes(world)) == 1


def test_who_cannot_get_the_others_state_trains_on_after_a_while() -> None:
    world = started(CollectiveSpec(local_steps=10), peers=3, steps=1000)
    world.missing = lambda who, fragment, version: who == peer(0) and version == 20
    world._fetch = lambda who, other, index: StateFailed(world.now_s, index, other)
    node = world.nodes[peer(0)]
    world.run(45.0)
    waiting = node.trained
    world.run(48.0)
    assert node.trained == waiting
    world.run(100.0)
    assert node.trained > waiting + 40


def test_steps_that_count_in_a_round_that_was_missed_are_not_handed_in_again() -> None:
    world = started(SPECS[1], peers=4, steps=60)
    world.missing = lambda who, fragment, version: who == peer(2) and version == 26
    world.misses_the_end = True
    world.run(300.0)
    missed = world.nodes[peer(2)]
    assert (missed.core.state.missed, missed.counted) == (1, 1)
    assert len(hashes(world)) == 1
    assert [work[peer(2)] for work in missed.work] == [60, 60, 60]


def test_a_peer_three_times_slower_takes_part_in_every_round_with_what_it_has() -> None:
    world = started(SPECS[0], peers=3, steps=100, step_s={2: 3.0})
    world.run(400.0)
    slow = world.nodes[peer(2)]
    assert slow.core.finished
    assert slow.core.state.joined_early >= 9
    assert slow.core.state.missed == 0
    assert 30 <= slow.trained <= 45
    assert work(world) == Counter({peer(0): 100, peer(1): 100, peer(2): slow.trained})
    assert world.now_s >= 100


def test_a_peer_that_has_trained_too_little_joins_as_soon_as_it_has_enough() -> None:
    world = started(SPECS[0], peers=2, steps=1000)
    world.run(1.5)
    core = world.nodes[peer(0)].core
    world.feed(peer(0), Received(world.now_s, peer(1), RoundBegins(0, 10, FIRST_HASH)))
    world.run(2.5)
    assert (core.state.step, core.state.joined_early) == (2, 0)
    world.run(3.1)
    assert (core.state.step, core.state.joined_early) == (10, 1), "a quarter of the local steps"
    assert world.nodes[peer(0)].begun[0].weight == 3


@pytest.mark.parametrize(
    ("trained", "step", "joins"), [(0, 99, False), (1, 99, True), (0, 90, True), (1, 100, True)]
)
def test_a_peer_joins_the_last_round_without_work_only_if_it_is_far_behind(trained, step, joins):
    """With one local step per round, an empty update would halve the other peer's last one."""
    calls = Calls(SPECS[0], Schedule(fragments=1, local_steps=10, steps=100))
    fragment = Fragment(trained=trained)
    calls.hear(0, 100, step=step)
    calls.follow([fragment], step, blocked=False)
    assert fragment.is_called == joins


def test_only_members_call_and_only_to_the_round_that_is_next() -> None:
    world = started(SPECS[0], peers=2, steps=1000)
    world.run(4.5)
    core = world.nodes[peer(0)].core
    world.feed(peer(0), Received(world.now_s, peer(1), RoundBegins(0, 500, FIRST_HASH)))
    world.feed(peer(0), Received(world.now_s, peer(9), RoundBegins(0, 10, FIRST_HASH)))
    world.run(5.5)
    assert core.state.step == 5
    world.feed(peer(0), Received(world.now_s, peer(1), RoundBegins(7, 10, FIRST_HASH)))
    assert world.nodes[peer(0)].blamed == [peer(1)]


def test_who_was_not_there_at_a_rounds_step_joins_it_later() -> None:
    world = started(SPECS[0], peers=2, steps=100)
    world.run(5.5)
    core = world.nodes[peer(0)].core
    world.feed(peer(0), Received(world.now_s, peer(1), RoundBegins(0, 3, FIRST_HASH)))
    world.run(6.1)
    assert [(begun.version, begun.weight) for begun in world.nodes[peer(0)].begun] == [(3, 6)]
    assert core.state.step == 6


def test_a_late_peer_begins_with_the_outer_state_and_is_in_the_next_rounds() -> None:
    world = started(SPECS[1], peers=2, steps=100)
    world.run(44.0)
    late = world.add(2)
    world.run(50.0)
    assert late.core.state.ready
    assert late.core.state.step >= 44
    world.run(300.0)
    assert len(hashes(world)) == 1
    assert 50 <= late.trained <= 57
    counted = work(world)
    assert counted[peer(2)] == late.trained
    assert all(counted[peer(i)] == world.nodes[peer(i)].trained >= 99 for i in range(2))


def test_a_peer_that_dies_costs_its_own_steps_and_no_round() -> None:
    world = started(SPECS[1], peers=3, steps=80)
    world.run(37.5)
    world.kill(2)
    world.run(300.0)
    assert not any(node.core.state.missed for node in present(world))
    assert work(world)[peer(2)] == 33
    assert work(world)[peer(0)] == work(world)[peer(1)] == 80


def test_means_that_are_late_hold_up_one_peer_later_than_another() -> None:
    spec = SPECS[2]
    world = World(spec, steps=60)
    world.add(0, founds=True, exchange_s=0.1)
    slow = world.add(1, exchange_s=4.5)
    world.run(200.0)
    assert len(hashes(world)) == 1
    assert work(world) == Counter({peer(0): 60, peer(1): 60})
    assert slow.core.state.missed == 0


def test_training_waits_when_a_mean_does_not_come() -> None:
    world = World(CollectiveSpec(local_steps=10, overlap_steps=2), steps=60)
    first = world.add(0, founds=True, exchange_s=1000.0)
    world.add(1, exchange_s=1000.0)
    world.run(100.0)
    assert first.core.state.step == 12
    assert first.core.waiting_for_mean


def test_two_sides_that_averaged_apart_become_one() -> None:
    world = started(SPECS[0], peers=5, steps=200)
    world.run(25.0)
    world.apart = lambda one, other: (one < peer(2)) != (other < peer(2))
    world.tell_contacts()
    world.run(65.0)
    assert len(hashes(world)) == 2
    world.apart = lambda one, other: False
    world.tell_contacts()
    world.run(600.0)
    assert len(hashes(world)) == 1
    assert all(node.core.finished for node in present(world))
    adopted = {
        number: world.nodes[peer(number)].core.state.progress.adoptions for number in range(5)
    }
    assert {number for number, count in adopted.items() if count} == {0, 1}, "the smaller side"


def test_who_was_alone_for_a_while_follows_the_others() -> None:
    world = started(SPECS[0], peers=2, steps=200)
    world.run(25.0)
    world.apart = lambda one, other: one != other
    world.tell_contacts()
    world.run(65.0)
    world.apart = lambda one, other: False
    world.tell_contacts()
    world.run(600.0)
    assert len(hashes(world)) == 1
    assert all(node.core.finished for node in present(world))


def test_a_peer_that_has_missed_a_round_joins_a_final_round_that_waits_for_it() -> None:
    core = fixed_collective(
        peer(0),
        CollectiveSpec(local_steps=10),
        Schedule(1, 10, 20),
        PeerOptions(
            rng=random.Random(0), founds=False, kept=True, step=20, fragments=[Fragment(trained=20)]
        ),
    )
    core.handle(ContactsFound(0.0, (peer(1),)))
    core.handle(RoundBegun(0.0, 0, finite=True))
    core.handle(RoundMissed(0.0, 0, 20, may_count=False))
    now_s = core.wake_at_s
    assert core.handle(Tick(now_s)) == [AskStatus(peer(1))]
    waiting = Fragment(trained=20)
    waiting.begin(version=21, step=20)
    waiting.round = "averaging"
    effects = core.handle(StatusAnswered(now_s, peer(1), PeerStatus(20, (waiting.status,))))
    assert [e.version for e in effects if isinstance(e, BeginRound)] == [21]


def test_work_that_missed_the_last_round_is_averaged_with_those_who_have_none_left() -> None:
    world = started(SPECS[1], peers=3, steps=40)
    world.missing = lambda who, fragment, version: who == peer(2) and version == 40
    world.run(300.0)
    assert all(node.core.finished for node in present(world))
    assert len(hashes(world)) == 1
    assert all(work[peer(2)] >= 40 for work in world.nodes[peer(0)].work)


@pytest.mark.parametrize(("trained", "over"), [(0, True), (3, False)])
def test_a_run_that_was_over_is_over_as_soon_as_one_peer_is_back(trained: int, over: bool) -> None:
    fragment = Fragment(20, (b"b" * 16, b"a" * 16), trained=trained)
    core = fixed_collective(
        peer(0),
        SPECS[0],
        Schedule(1, 10, 20),
        PeerOptions(rng=random.Random(1), kept=True, step=20, fragments=[fragment]),
    )
    core.start(0.0)
    assert (core.finished, core.starting) == (over, not over)


def test_everybody_goes_on_from_what_was_kept() -> None:
    world = World(SPECS[0], steps=60)
    kept = [Fragment(20, (b"b" * 16, b"a" * 16)), Fragment(10, (b"a" * 16,)), Fragment(20, (b"b" * 16, b"a" * 16))]  # fmt: skip
    for number, fragment in enumerate(kept):
        world.add(number, step=fragment.version, fragments=[fragment])
    world.run(300.0)
    assert len(hashes(world)) == 1
    assert world.nodes[peer(1)].core.state.progress.adoptions == 1
    assert all(node.core.finished for node in present(world))


def test_a_model_that_has_become_useless_goes_back_to_the_outer_parameters() -> None:
    world = started(SPECS[0], peers=2, steps=60)
    world.run(12.5)
    bad = world.nodes[peer(1)]
    bad.not_finite = True
    world.run(16.0)
    bad.not_finite = False
    world.run(300.0)
    assert bad.core.state.rollbacks == 1
    assert work(world)[peer(0)] == 60
    assert work(world)[peer(1)] < 60


def test_a_peer_that_leaves_waits_for_its_rounds_and_no_longer() -> None:
    world = started(CollectiveSpec(local_steps=10, overlap_steps=5), peers=3, steps=200)
    world.run(20.4)
    leaver = world.nodes[peer(1)]
    world.drain(1)
    world.run(32.0)
    assert leaver.left
    assert leaver.work[0][peer(1)] == 20
    world.run(500.0)
    assert work(world) == Counter({peer(0): 200, peer(1): 20, peer(2): 200})


def test_nobody_trains_before_there_are_enough() -> None:
    world = started(CollectiveSpec(local_steps=10, peers_to_start=3), peers=2, steps=50)
    world.run(30.0)
    assert [node.trained for node in present(world)] == [0, 0]
    assert world.nodes[peer(0)].core.waits_for_peers == 1
    world.add(2)
    world.run(200.0)
    assert work(world) == Counter({peer(i): 50 for i in range(3)})


def test_a_single_liar_moves_nobody() -> None:
    world = started(SPECS[0], peers=4, steps=60)
    world.run(15.0)
    liar = world.nodes[peer(3)].core.state
    liar.step = 10**6
    liar.fragments[0].hashes = (b"x" * 16, *liar.fragments[0].hashes)
    liar.fragments[0].version = 10**6
    world.nodes[peer(3)].not_finite = True
    world.missing = lambda who, fragment, version: version == 20
    world.run(300.0)
    honest = [world.nodes[peer(i)] for i in range(3)]
    assert all(node.core.finished for node in honest)
    assert all(b"x" * 16 not in node.core.state.fragments[0].hashes for node in honest)


def test_who_has_trained_for_long_without_a_round_counts_as_much_as_anybody_may() -> None:
    core = fixed_collective(
        peer(0),
        CollectiveSpec(local_steps=1 << 20),
        Schedule(1, 1 << 20, 1 << 21),
        PeerOptions(rng=random.Random(0), founds=True),
    )
    core.start(0.0)
    core.state.step = core.state.fragments[0].trained = (1 << 20) - 1
    effects = core.handle(Trained(1.0, finite=True))
    (begun,) = [e for e in effects if isinstance(e, BeginRound)]
    assert 1e5 < begun.weight <= core.state.spec.averaging.weight_max


@pytest.mark.parametrize("last_s", [0.4, 1.3, 6.0])
@pytest.mark.parametrize("after_s", [14.2, 19.5, 20.1, 25.0])
def test_friends_who_stop_together_end_with_one_model(last_s: float, after_s: float) -> None:
    """Whether or not one of them goes on for a while, or an average has just been."""
    world = started(SPECS[0], peers=3, steps=1000, step_s={1: 1.3})
    for number, later_s in enumerate((0.0, 0.4, last_s)):
        world.run(after_s + later_s)
        world.stop(number)
    world.run(after_s + 60.0)
    assert all(node.stopped and node.left for node in world.nodes.values())
    assert len({node.core.state.fragments[0].lineage_hash for node in world.nodes.values()}) == 1
    assert not any(node.core.state.fragments[0].trained for node in world.nodes.values())


@pytest.mark.parametrize("spec", SPECS)
def test_who_stops_brings_all_it_has_into_the_run_and_waits_for_nobody_who_is_gone(
    spec: CollectiveSpec,
) -> None:
    world = started(spec, peers=3, steps=1000)
    world.run(25.5)
    world.nodes[peer(2)].alive = False  # and the directory still names it
    world.stop(0)
    world.run(55.5)
    assert world.nodes[peer(0)].left
    assert world.nodes[peer(1)].work[0][peer(0)] == world.nodes[peer(0)].trained


def test_who_stops_alone_keeps_what_it_has_trained_since_the_last_average() -> None:
    world = started(SPECS[0], peers=2, steps=1000)
    world.run(25.5)
    world.stop(0)
    world.run(95.5)
    assert world.nodes[peer(0)].left
    world.stop(1)
    world.run(97.0)
    core = world.nodes[peer(1)].core
    assert world.nodes[peer(1)].left
    assert core.state.fragments[0].trained > 0


@pytest.mark.parametrize("spec", SPECS)
@pytest.mark.parametrize("left_s", [22.5, 55.5])
@pytest.mark.parametrize("alone_s", [0.0, 16.5])
def test_a_peer_that_returns_after_the_end_leaves_the_final_model_unchanged(spec, left_s, alone_s):
    world = started(spec, peers=2, steps=60)
    world.run(left_s)
    world.kill(0)
    world.run(200.0)
    final, before = hashes(world), world.nodes[peer(0)].core.state
    kept = [Fragment(f.version, f.hashes, trained=f.trained) for f in before.fragments]
    assert any(fragment.trained for fragment in kept)
    world.apart = lambda one, other: one != other
    returned = world.add(0, step=before.step, fragments=kept)
    world.run(200.0 + alone_s)
    world.apart = lambda one, other: False
    world.tell_contacts()
    world.run(500.0)
    assert returned.core.finished
    assert hashes(world) == final


def test_a_diverged_run_halts_instead_of_using_up_its_steps():
    world = started(SPECS[0], peers=2, steps=300)
    world.run(9.5)
    for node in world.nodes.values():
        node.not_finite = True
    world.run(1000.0)
    for node in world.nodes.values():
        assert node.core.state.divergence.halted
        assert not node.core.finished
        assert node.core.state.step < 30


@pytest.mark.parametrize("recovers", [True, False])
def test_a_halted_peer_follows_the_others_to_the_final_model(recovers):
    world = started(SPECS[0], peers=3, steps=200)
    faulty = world.nodes[peer(2)]
    faulty.not_finite = True
    world.run(60.0)
    faulty.not_finite = not recovers
    world.run(1000.0)
    assert all(node.core.finished for node in present(world))
    assert len(hashes(world)) == 1
    assert work(world)[peer(0)] == 200
    assert (work(world)[peer(2)] > 100) == recovers


@pytest.mark.parametrize("kept_steps", [0, 20])
def test_a_peer_that_fails_to_fetch_the_final_model_trains_the_remaining_steps(kept_steps):
    world = started(SPECS[0], peers=1, steps=60)
    world.run(100.0)
    kept = [Fragment(kept_steps, (b"a" * 16,))] if kept_steps else None
    late = world.add(1, step=kept_steps, fragments=kept)
    world.run(100.2)
    assert late.core.state.progress.is_behind
    world.kill(0)
    world.run(400.0)
    assert late.core.finished
    assert late.trained == 60 - kept_steps


def test_a_peer_without_data_finishes_although_it_was_called_to_the_last_round() -> None:
    final = Fragment(version=20, called_to=20)
    core = fixed_collective(
        peer(0),
        SPECS[0],
        Schedule(1, 10, 20),
        PeerOptions(rng=random.Random(0), has_data=False, step=20, fragments=[final]),
    )
    core.start(0.0)
    core.handle(Tick(core.wake_at_s))
    assert core.state.ready
    assert core.finished
