"""Which neighbours' models are averaged."""

import math

import pytest

from murmura.protocols.gossip.messages import SelfTest
from murmura.protocols.gossip.trust import Finding, OwnLoss, Trust
from testkit.protocols.gossip.peers import peer

SOUND = peer(1)
OTHER = peer(2)
LEARNS = SelfTest(learns=True)


def weight(trust, sender, *, neighbours=(SOUND, OTHER), progress=0.0, **found):
    finding = Finding(**{"distance": 1.4, "has_loss": True} | found)
    return trust.judge({sender: finding}, OwnLoss(2.0, progress), neighbours)[0]


@pytest.mark.parametrize("same_data", [True, False])
@pytest.mark.parametrize(
    "fault",
    [
        {"size": 1e4, "distance": 1e6},
        {"size": 0.0},
        {"rise": 2.0},
        {"rise": math.inf},
        {"rise": 0.2, "distance": 10},
        {"rise": 0.3, "forgotten": 0.7},
    ],
)
def test_a_bad_model_is_refused_even_if_it_arrives_alone(same_data, fault):
    trust = Trust(same_data=same_data)
    assert weight(trust, OTHER, **fault) == 0
    assert not trust.refused
    assert weight(trust, OTHER, **fault) == 0
    assert weight(trust, SOUND) == 1
    assert list(trust.refused) == [OTHER]


@pytest.mark.parametrize(
    ("neighbours", "found", "is_averaged"),
    [
        ((OTHER,), {"rise": 0.14}, True),
        ((OTHER,), {"rise": 0.2}, False),
        ((OTHER,), {"rise": 0.14, "distance": 10}, False),
        ((SOUND, OTHER), {"rise": 0.14}, False),
    ],
)
def test_in_a_pair_a_near_model_may_be_a_little_worse(neighbours, found, is_averaged):
    assert bool(weight(Trust(same_data=True), OTHER, neighbours=neighbours, **found)) == is_averaged


def test_other_data_may_raise_the_loss():
    assert weight(Trust(same_data=False), OTHER, rise=0.6, forgotten=0.3) == 1
    assert weight(Trust(same_data=True), OTHER, rise=0.6) == 0


@pytest.mark.parametrize(("rise", "expected"), [(0.2, 1), (1.0, 0)])
def test_another_shard_may_raise_the_loss_like_other_data(rise, expected):
    assert weight(Trust(same_data=True, has_subjects=True), OTHER, rise=rise) == expected


def test_a_model_may_be_one_push_behind():
    assert weight(Trust(same_data=True), OTHER, rise=0.6, progress=0.6) == 1


@pytest.mark.parametrize(("rise", "later"), [(0.0, 0.1), (-0.5, 1.0)])
def test_a_very_far_model_counts_after_a_while_and_fully_only_if_it_is_better(rise, later):
    trust = Trust(same_data=True)
    weights = [weight(trust, OTHER, distance=30, rise=rise) for _ in range(8)]
    assert weights == pytest.approx([0] * 7 + [later])
    assert not trust.refused


def test_a_claim_to_learn_widens_the_margin_only_for_other_data():
    assert weight(Trust(same_data=False), OTHER, rise=2.0, forgotten=0.7, self_test=LEARNS) == 1
    assert weight(Trust(same_data=False), OTHER, rise=4.0, self_test=LEARNS) == 0
    assert weight(Trust(same_data=True), OTHER, rise=0.2, self_test=LEARNS) == 0


def test_a_peer_that_differs_from_both_neighbours_follows_them():
    trust = Trust(same_data=False)
    weights = [weight(trust, sender, distance=50, rise=3.0) for sender in (SOUND, OTHER, SOUND)]
    assert weights == [0, 1, 1]


def test_two_members_with_different_data_approach_each_other():
    assert weight(Trust(same_data=False), OTHER, neighbours=[OTHER], distance=6, rise=3.0) == 0.5


def test_a_repaired_member_returns_after_a_while():
    trust = Trust(same_data=True)
    for _ in range(100):
        weight(trust, OTHER, rise=1.0)
    weights = [weight(trust, OTHER) for _ in range(24)]
    assert not any(weights[:16])
    assert weights[-1] == 1
    assert not trust.refused


def test_a_proven_neighbour_is_tested_less_often_unless_its_model_is_far():
    trust = Trust(same_data=True)
    tested = 0
    for _ in range(40):
        tested += trust.needs_loss(SOUND, Finding(distance=1.4))
        assert trust.needs_loss(SOUND, Finding(distance=5))
        weight(trust, SOUND)
    assert 10 <= tested < 20


@pytest.mark.parametrize(
    ("own_gain", "gain", "expected"), [(5, 0.1, 0), (5, 3, 1), (5, None, 1), (-1, -2, 1)]
)
def test_useless_steps_are_refused_by_a_peer_whose_own_steps_always_gain(own_gain, gain, expected):
    findings = {OTHER: Finding(self_test=SelfTest(gain=gain))}
    assert Trust(same_data=True).judge(findings, OwnLoss(gain=own_gain), [SOUND]) == [expected]


@pytest.mark.parametrize(
    ("we_gain", "gain", "expected"), [(True, -1, 0), (True, 0.1, 1), (False, -1, 1)]
)
def test_harmful_steps_are_refused_before_a_peer_knows_its_usual_gain(we_gain, gain, expected):
    findings = {OTHER: Finding(self_test=SelfTest(gain=gain))}
    trust = Trust(same_data=True, has_subjects=True)
    assert trust.judge(findings, OwnLoss(always_gains=we_gain), [SOUND]) == [expected]


@pytest.mark.parametrize(("we_learn", "expected"), [(True, 0), (False, 1)])
def test_a_failed_self_test_narrows_the_margin_once_we_pass_ours(we_learn, expected):
    findings = {OTHER: Finding(has_loss=True, rise=0.4, self_test=SelfTest(learns=False))}
    own = OwnLoss(2.0, learns=we_learn)
    assert Trust(same_data=False).judge(findings, own, [SOUND]) == [expected]
