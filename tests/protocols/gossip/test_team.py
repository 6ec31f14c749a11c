"""Rules of a team that the simulator's models are too simple to show."""

import math
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.core import ContactsFound, Received
from murmura.protocols.gossip.agreement import Agreement
from murmura.protocols.gossip.events import FinalFetched
from murmura.protocols.gossip.gossip import Gossip
from murmura.protocols.gossip.messages import (
    MemberProgress,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.gossip.pushes import ModelLayout
from murmura.protocols.gossip.roster import Roster
from murmura.protocols.gossip.settings import GossipSpec
from murmura.protocols.gossip.tally import Tally
from murmura.protocols.schema import SchemaError
from testkit.protocols.gossip.peers import Driven, peer

OWN, SECOND, THIRD = sorted(map(peer, range(3)))
TOTAL = 1000
REPORT = MemberProgress(
    epoch=1,
    sequence=0,
    total=TOTAL,
    position=0,
    samples=0,
    chunks=(),
    root=b"",
    settled=False,
    confirmed=False,
)


def roster_of(second=REPORT, third=REPORT):
    roster = Roster(OWN, seed=0)
    roster.found([SECOND, THIRD])
    roster.hear(0.0, SECOND, second)
    roster.hear(0.0, THIRD, third)
    return roster


def counted(roster, rounds):
    tally = Tally(roster, total=TOTAL, chunk=10)
    for _ in range(rounds):
        tally.trained(10)
        tally.claimed(THIRD, 10, position=tally.position, is_neighbour=True)
    return tally.position - 10 * rounds


def test_work_counts_only_while_its_models_arrive_and_pass():
    roster = roster_of()
    assert counted(roster, 10) == 100
    assert counted(roster, 50) == pytest.approx(TOTAL / 4, abs=10)
    roster.judge(THIRD, is_sound=False)
    assert counted(roster, 10) == 0
    roster.judge(THIRD, is_sound=True)
    assert counted(roster, 10) == 100


def first_wanted(roster, *, confirmed=False):
    agreement = Agreement(roster, patience_s=20.0, confirmed=confirmed)
    agreement.hold(0.0, b"own")
    own = replace(REPORT, root=b"own")
    return agreement, agreement.decide(0.0, own, step=100, may_confirm=True)


@pytest.mark.parametrize(
    ("is_near", "loss", "is_taken"),
    [(True, 2.0, True), (False, 1.0, False), (True, 2.2, False), (True, math.nan, False)],
)
def test_one_members_model_must_be_near_ours_and_as_good(is_near, loss, is_taken):
    roster = roster_of(replace(REPORT, root=b"second"), replace(REPORT, root=b"third"))
    agreement, wanted = first_wanted(roster)
    assert wanted.peer == THIRD
    assert agreement.accepts(FinalFetched(1.0, 1, is_near, loss, 2.0), 100) == is_taken


def test_a_member_whose_models_are_refused_does_not_supply_the_final_one():
    roster = roster_of(replace(REPORT, root=b"second"), replace(REPORT, root=b"third"))
    roster.judge(THIRD, is_sound=False)
    assert first_wanted(roster)[1].peer == SECOND


def test_a_liar_and_a_joining_peer_do_not_outvote_a_confirmed_model():
    copied = replace(REPORT, root=b"other", settled=True)
    claimed = replace(copied, confirmed=True)
    assert first_wanted(roster_of(copied, claimed), confirmed=True)[1] is None
    assert first_wanted(roster_of(claimed, claimed), confirmed=True)[1] is not None


def wanted_by(own, others, now_s):
    """Each member is the root that it holds, and whether it has confirmed it."""
    reports = [replace(REPORT, root=r, settled=True, confirmed=c) for r, c in (own, *others)]
    members = [peer(number) for number in range(10, 10 + len(others))]
    roster = Roster(OWN, seed=0)
    roster.found(members)
    for member, report in zip(members, reports[1:], strict=True):
        roster.hear(0.0, member, report)
    agreement = Agreement(roster, patience_s=20.0, confirmed=reports[0].confirmed)
    agreement.hold(0.0, reports[0].root)
    decisions = (agreement.decide(t, reports[0], step=100, may_confirm=False) for t in (0, now_s))
    return next((wanted.root for wanted in decisions if wanted), None)


def test_a_majority_of_newcomers_yields_to_a_model_that_two_members_have_confirmed():
    first, returned, newcomer = (b"first", True), (b"second", True), (b"second", False)
    assert wanted_by(returned, [first, first, newcomer, newcomer], 5.0) is None
    assert wanted_by(returned, [first, first, newcomer, newcomer], 60.0) == b"first"
    assert wanted_by(newcomer, [first, first, returned, newcomer], 60.0) == b"first"
    assert wanted_by(first, [first, returned, newcomer, newcomer], 60.0) is None


def test_a_newcomer_that_has_yielded_does_not_return_to_the_majority():
    others = [(b"first", True)] * 2 + [(b"second", False)] * 4
    assert wanted_by((b"first", False), others, 60.0) is None


NUMBERS = st.integers(0, TOTAL + 1) | st.integers(0, 1 << 62)
REPORTS = st.builds(
    MemberProgress,
    epoch=st.integers(0, 2),
    sequence=NUMBERS,
    total=st.just(TOTAL),
    position=NUMBERS,
    samples=NUMBERS,
    chunks=st.lists(NUMBERS, max_size=2).map(tuple),
    root=st.binary(max_size=1),
    settled=st.booleans(),
    confirmed=st.booleans(),
)


@settings(max_examples=20, derandomize=True, deadline=None)
@given(st.lists(REPORTS, max_size=10))
def test_no_reports_of_one_member_replace_the_work_of_others(reports):
    spec = GossipSpec(recipe="pretraining", one_model=True)
    layout = ModelLayout(digest=b"l" * 32, part_elements=(10,))
    core = Gossip(OWN, spec, layout, seed=0, epoch=1, rng=None, steps=100, batch=10, founds=True)
    core.start(0.0)
    core.handle(ContactsFound(0.0, (SECOND, THIRD)))
    for report in reports:
        core.handle(Received(1.0, THIRD, decode_message_untrusted(encode_message(report))))
    assert core.team.step <= 2


def test_a_newcomer_need_not_wait_for_the_first_regular_push():
    founder = Driven(GossipSpec(one_model=True, batches=100), others=0, steps=1000)
    founder.cycle()
    assert founder.core.offer is None
    founder.feed(ContactsFound(0.0, (peer(1),)))
    for _ in range(3):
        founder.cycle()
        assert founder.core.offer.sequence == 1


def test_a_recipe_needs_one_model():
    with pytest.raises(SchemaError, match="one_model"):
        GossipSpec(recipe="pretraining")


@pytest.mark.parametrize(
    ("owner", "is_sound", "low", "high"),
    [(THIRD, True, 880, 900), (None, True, 450, 550), (THIRD, False, 100, 100)],
)
def test_only_an_owner_with_sound_models_counts_for_eight_times_our_work(
    owner, is_sound, low, high
):
    roster = roster_of()
    roster.owner = lambda: owner
    roster.judge(THIRD, is_sound=is_sound)
    tally = Tally(roster, total=TOTAL, chunk=10)
    for step in range(1, 11):
        tally.trained(10)
        tally.claimed(THIRD, 80, position=90 * step, is_neighbour=False)
    assert low <= tally.position <= high
