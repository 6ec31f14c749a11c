"""Real peers lend a seat, to a faster machine or to one that only says so."""

from dataclasses import replace

import pytest

from murmura.protocols.collective.adaptive.seating import PROOF_ROUNDS
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.collective.speed_tests import Speed
from murmura.swarm.collective.speeds import SEATS_SERVICE
from testkit.attacks.small_run import small_run
from testkit.virtual.swarm import Machine, simulate

pytestmark = [pytest.mark.trio, pytest.mark.slow]

SLOW, FAST = Machine(cost=Cost(1.0)), Machine(cost=Cost(0.4))


def keeps_seat(folder, newcomer, members=(SLOW,) * 3):
    async def script(swarm):
        founders = await swarm.add(dict(enumerate(members)))
        await swarm.until(lambda: founders[0].peer.core.state.rounds)
        (late,) = await swarm.add({len(members): newcomer})
        await swarm.until(lambda: late.peer.core.state.rounds)
        witness = next(node.peer for node in founders if node.me in late.peer.last_group)
        end = witness.core.state.rounds + PROOF_ROUNDS + 3
        await swarm.until(lambda: witness.core.state.rounds >= end)
        assert len(witness.last_group) == len(members)
        assert not any(node.guard.faults() or node.peer.defence.suspects() for node in swarm.nodes)
        assert not any(node.peer.defence.rejected for node in founders)
        return late.me in witness.last_group

    seats = len(members)
    return simulate(small_run(folder, steps=600, group_max=seats, peers_to_start=seats), script)


def only_claims(node):
    honest = node.peer.speeds._speed
    node.peer.speeds._speed = lambda test: honest(test) if test else Speed(1e-6)


def repeats_one_digest(node):
    honest = node.peer.speeds._digests
    node.peer.speeds._digests = lambda peer, test, indices: honest(peer, test, [0]) * len(indices)


def refuses_to_leave(node):
    only_claims(node)
    node.peer.core.planning.seating._unseat = lambda *change: None


def earlier_release(node):
    seating, wire = node.peer.core.planning.seating, node.peer.wire()
    seating.votes = tuple
    seating.averaged = seating.follow_plan = lambda *_: None
    del wire[SEATS_SERVICE]
    node.peer.wire = lambda: wire


def test_a_faster_machine_keeps_its_seat(tmp_path):
    assert keeps_seat(tmp_path, FAST)


@pytest.mark.parametrize(
    ("machine", "lie"), [(SLOW, only_claims), (SLOW, refuses_to_leave), (FAST, repeats_one_digest)]
)
def test_a_seat_returns_to_its_lender_without_a_proof(tmp_path, machine, lie):
    assert not keeps_seat(tmp_path, replace(machine, prepare=lie))


@pytest.mark.parametrize("sample_s", [0.8, 1.3], ids=["stays", "is replaced"])
def test_a_member_may_know_nothing_of_loans(tmp_path, sample_s):
    old = Machine(cost=Cost(sample_s), prepare=earlier_release)
    assert keeps_seat(tmp_path, FAST, (SLOW, SLOW, SLOW, old))
