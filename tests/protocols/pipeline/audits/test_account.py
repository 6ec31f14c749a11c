"""Which steps stay unchecked."""

import random
from dataclasses import replace

from hypothesis import given, settings
from hypothesis import strategies as st

from murmura.protocols.pipeline.audits.account import WORK_MAX, Account, Work
from murmura.protocols.pipeline.audits.disputes import AuditState
from murmura.protocols.pipeline.audits.evidence import Evidence
from murmura.protocols.pipeline.term import begun_alone
from murmura.protocols.pipeline.view import Ballot, Beginning, Member, MemberTally, Record
from murmura.protocols.schema import decode, encode
from testkit.protocols.pipeline.swarm import peer_ids

A, B, C = peer_ids(3)


def step_by(step, *hosts):
    return Record(
        index=step,
        step=step,
        lead=A,
        members=tuple(Member(host, 0, 0, 0) for host in hosts),
        reduced_at=Ballot(0, A),
        tallies=tuple(MemberTally(host, b"\1") for host in hosts),
    )


def account_of(*records):
    account = Account()
    for record in records:
        account = account.following(record, record.view)
    return account


REPLACED = [step_by(1, A), step_by(2, A), step_by(3, B), step_by(4, B)]


def test_a_model_keeps_its_marks_after_audits_have_ended():
    inherited = account_of(*REPLACED).without(Work(0, 4, B))
    standing = Evidence(step_by(6, B), AuditState(), None, inherited).standing(0, 6)
    assert standing.unchecked == ((1, 2), (5, 6))
    assert standing.is_settled


def test_an_audit_covers_only_its_host_and_no_later_step():
    assert account_of(*REPLACED).without(Work(0, 3, B)).unchecked_steps(4) == ((1, 2), (4, 4))


def test_a_rollback_takes_back_the_audits_of_the_steps_that_are_trained_again():
    checked = account_of(*REPLACED).without(Work(0, 4, A)).without(Work(0, 4, B))
    later = replace(step_by(4, C), epoch=1, began=(Beginning(1, 1),))
    assert checked.following(later, later.view).unchecked == (Work(2, 3), Work(4, 4, C))


def test_the_audits_of_a_fork_that_has_lost_vouch_for_nothing():
    lost = Account(term=begun_alone(0, random.Random(0)), step=3)
    assert lost.following(REPLACED[3], REPLACED[3].view).unchecked_steps(4) == ((1, 4),)


def test_three_replicas_need_no_audit():
    assert account_of(step_by(1, A, B)).unchecked
    assert not account_of(step_by(1, A, B), step_by(2, A, B, C)).unchecked


def test_a_newcomer_learns_the_hosts_of_earlier_steps_from_a_member_of_its_term():
    newcomer = account_of(*REPLACED[2:])
    member = account_of(*REPLACED).without(Work(0, 1, A))
    assert newcomer.informed_by(C, replace(member, term=1)).unchecked_steps(4) == ((1, 4),)
    assert newcomer.informed_by(C, member) == member


STEPS = st.integers(0, 6)
WORK = st.builds(Work, STEPS, STEPS, st.sampled_from((A, B, None)))


@settings(max_examples=100)
@given(STEPS, st.lists(WORK, max_size=4))
def test_no_account_adds_a_step_or_clears_its_sender(step, work):
    ours = account_of(*REPLACED).without(Work(0, 1, A))
    merged = ours.informed_by(B, Account(step=step, unchecked=tuple(work)))
    assert merged.unchecked in (ours.unchecked, (Work(3, 4, B),))


def test_a_full_account_forgets_hosts_but_no_step():
    count = WORK_MAX + 3
    account = account_of(*(step_by(step, (A, B)[step % 2]) for step in range(1, count + 1)))
    assert decode(Account, encode(account)).unchecked_steps(count) == ((1, count),)
