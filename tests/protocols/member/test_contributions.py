"""The ledger counts accepted work once, whoever joins late, is absent or exaggerates."""

import random
from collections import Counter
from dataclasses import replace

import msgpack
import pytest

from murmura.protocols.collective.plan import Plan, Share, member_name
from murmura.protocols.collective.planner import accepted_samples
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.ids import PeerID
from murmura.protocols.member.contributions.ledger import Ledger, LedgerHistory, LedgerState, Terms
from murmura.protocols.member.contributions.report import (
    REPORT_BYTES_MAX,
    REPORTED_MAX,
    ContributionsReport,
    Entry,
)
from murmura.protocols.member.contributions.totals import POINTS_MAX, Totals
from murmura.protocols.schema import decode, encode

PEERS = A, B, C, D = [PeerID(bytes([index]) * 38) for index in range(4)]


def ledger_of(me, stepping="shared", state=None, **terms):
    ledger = Ledger()
    ledger.open(
        Terms(me=me, stepping=stepping, batch=12, steps=100, **terms), state or LedgerState()
    )
    return ledger


def report(ledger):
    return ContributionsReport(entries=ledger.entries())


def accepted(ledger):
    return {entry.peer: entry.samples for entry in ledger.entries() if entry.samples}


@pytest.mark.parametrize("stepping", ["shared", "parallel"])
@pytest.mark.parametrize("seed", range(10))
def test_members_converge_on_the_truth_despite_absences_restarts_and_delays(seed, stepping):
    rng, truth = random.Random(seed), Counter()
    ledgers = {peer: ledger_of(peer, stepping) for peer in PEERS}
    sent = []
    for step in range(1, 61):
        group = [A, B, *rng.sample([C, D], rng.randrange(3) if step > 10 else 0)]
        work = {peer: rng.randint(1, 3) for peer in group}
        truth.update(work)
        for peer in rng.sample(group, len(group)):
            ledgers[peer].accept(step, work)
            sent.append({peer: report(ledgers[peer])})
            ledgers[rng.choice(PEERS)].merge_untrusted(rng.choice(sent[-8:]))
        peer = rng.choice(group)
        ledgers[peer] = ledger_of(peer, stepping, ledgers[peer].state())
        ledgers[peer].accept(step, work)  # replayed after the restart
        assert all(n <= truth[p] for each in ledgers.values() for p, n in accepted(each).items())
    for ledger in ledgers.values():
        ledger.advance(60)
        ledger.merge_untrusted({peer: report(ledgers[peer]) for peer in (A, B)})
        assert accepted(ledger) == truth


def test_work_seen_after_a_report_was_sent_is_added_to_it():
    ledger = ledger_of(C)
    for step in (10, 11):
        ledger.accept(step, {A: 4, B: 4, C: 4})
    ledger.merge_untrusted({B: ContributionsReport(entries=(Entry(peer=A, samples=58, step=10),))})
    assert accepted(ledger)[A] == 62


def test_a_claim_about_oneself_is_unconfirmed_and_bounded():
    ledger = ledger_of(B)
    ledger.accept(10, {A: 6, B: 6})
    ledger.merge_untrusted(
        {A: ContributionsReport(entries=(Entry(peer=A, samples=1e9, unconfirmed=1e9),))}
    )
    assert [(e.samples, e.unconfirmed) for e in ledger.entries()] == [(6, 9 * 12), (6, 0)]


@pytest.mark.parametrize(("stepping", "each"), [("shared", 6), ("parallel", 12)])
def test_work_whose_witnesses_have_gone_is_unconfirmed_until_one_returns(stepping, each):
    survivor, witness, replacement = (ledger_of(peer, stepping) for peer in (A, B, C))
    for step in range(1, 11):
        for ledger in (survivor, witness):
            ledger.accept(step, {A: each, B: each})
    for ledger in (survivor, replacement):
        ledger.accept(11, {A: each, C: each})
    replacement.merge_untrusted({A: report(survivor)})
    assert table(replacement)[A] == (each, 10 * each)
    assert table(replacement)[B] == (10 * each, 0)
    replacement.merge_untrusted({A: report(survivor), B: report(witness)})
    assert table(replacement)[A] == (11 * each, 0)


@pytest.mark.parametrize(("stepping", "each"), [("shared", 6), ("parallel", 12)])
@pytest.mark.parametrize("claim", [0, 1e9])
def test_no_report_changes_a_complete_record(stepping, each, claim):
    ledger = ledger_of(B, stepping)
    ledger.accept(1, {A: each, B: each})
    ledger.merge_untrusted(
        {C: ContributionsReport(entries=(Entry(peer=A, samples=claim, step=1),))}
    )
    assert accepted(ledger) == {A: each, B: each}


def test_a_report_from_the_future_does_not_hide_later_work():
    ledger = ledger_of(B)
    ledger.advance(5)
    ledger.merge_untrusted({C: ContributionsReport(entries=(Entry(peer=A, samples=1, step=99),))})
    ledger.accept(6, {A: 6, B: 6})
    assert accepted(ledger)[A] == 6


def test_a_weight_counts_for_no_more_than_the_steps_or_the_assignment():
    ledger = ledger_of(B, "parallel")
    for step in (5, 100, 101):
        ledger.accept(step, {A: 1e6, B: 12})
    assert accepted(ledger) == {A: 1200, B: 24}
    share = Share(name=member_name(A), batch=4, target=8, start=0, count=8, backlog=2)
    plan = Plan(version=3, done=12, cursor=20, shares=(share,))
    assert accepted_samples(plan, {A: 1e6, B: 1e6}) == {A: 10, B: 0}


def test_gossip_credits_neither_adopted_nor_repeated_steps():
    ledger = ledger_of(B, "independent")
    for epoch, step in ((1, 40), (1, 50), (1, 50), (2, 0), (2, 55), (3, 90), (3, 10**9)):
        ledger.accept_model(A, epoch, step)
    assert accepted(ledger) == {A: (10 + 5 + 10) * 12}


def test_work_before_and_after_a_rewind_counts():
    ledger = ledger_of(A)
    ledger.accept(1, {A: 12})
    ledger.accept(2, {A: 6, B: 6})
    ledger = ledger_of(A, state=ledger.state(), phase=1, first_step=1)
    ledger.accept(2, {A: 6, B: 6})
    assert [(e.samples, e.unconfirmed) for e in ledger.entries()] == [(12, 12), (12, 0)]


def test_only_a_member_can_change_its_name():
    ledger = ledger_of(C)
    ledger.merge_untrusted({B: ContributionsReport(entries=(Entry(peer=A, name="ada"),))})
    ledger.merge_untrusted({D: ContributionsReport(entries=(Entry(peer=A, name="eve"),))})
    ledger.merge_untrusted({A: ContributionsReport(name="\x1b[2J")})
    assert ledger.entries()[0].name == "ada"
    ledger.merge_untrusted({A: ContributionsReport(name="attic")})
    assert ledger.entries()[0].name == "attic"


def test_the_largest_report_fits_a_frame_and_cannot_exclude_members():
    large = {"name": "\U0001f600" * 32, "joined": 2**62}
    peers = [PeerID(index.to_bytes(64)) for index in range(REPORTED_MAX)]
    full = ContributionsReport(
        entries=tuple(Entry(peer=p, phase=2**62, step=2**62, **large) for p in peers)
    )
    raw = msgpack.packb(encode(full))
    assert len(raw) < REPORT_BYTES_MAX - 2048
    assert decode(ContributionsReport, unpack_untrusted(raw)) == full
    ledger = ledger_of(B)
    ledger.merge_untrusted(
        {C: ContributionsReport(entries=tuple(Entry(peer=peer) for peer in peers))}
    )
    ledger.accept(1, {A: 6, B: 6})
    assert accepted(ledger) == {A: 6, B: 6}


def play(ledgers, steps, work):
    for step in steps:
        for peer in work:
            ledgers[peer].accept(step, work)


def restarted(ledger, **terms):
    stored = decode(LedgerHistory, unpack_untrusted(msgpack.packb(encode(ledger.history()))))
    again = Ledger()
    again.open(replace(ledger.terms, **terms), ledger.state(), stored)
    return again


def table(ledger):
    return {entry.peer: (entry.samples, entry.unconfirmed) for entry in ledger.entries()}


@pytest.mark.parametrize("stepping", ["shared", "parallel"])
@pytest.mark.parametrize("last", [15, 90])
@pytest.mark.parametrize("parted_at", [10, 4])
def test_the_table_follows_the_surviving_lineage(stepping, last, parted_at):
    ledgers = {peer: ledger_of(peer, stepping) for peer in PEERS}
    play(ledgers, range(1, 11), dict.fromkeys(PEERS, 3))
    play(ledgers, range(11, last + 1), {A: 8, B: 4})
    play(ledgers, range(11, 41), {C: 6, D: 6})
    ledger = restarted(ledgers[C])
    ledger.switch_lineage(parted_at=parted_at, step=last)
    ledger = restarted(ledger)
    ledger.merge_untrusted({peer: report(ledgers[peer]) for peer in (A, B)})
    assert table(ledger) == table(ledgers[A])
    ledger.accept(last + 1, {A: 6, C: 6})
    assert table(ledger)[C] == (36, 0)


def test_training_alone_is_listed_only_on_the_surviving_lineage():
    ledgers = {peer: ledger_of(peer) for peer in (A, B, C)}
    play(ledgers, range(1, 11), {A: 6, B: 6})
    play(ledgers, range(11, 101), {A: 12})
    play(ledgers, range(11, 21), {B: 12})
    play(ledgers, range(21, 31), {B: 6, C: 6})
    ledgers[B].switch_lineage(parted_at=10, step=100)
    ledgers[B].merge_untrusted({A: report(ledgers[A])})
    ledgers[A].merge_untrusted({B: report(ledgers[B])})
    assert table(ledgers[B]) == table(ledgers[A]) == {A: (60, 90 * 12), B: (60, 0)}


@pytest.mark.parametrize("parted_at", [4, 10, 11])
def test_a_spare_keeps_the_hosts_credit_after_a_rollback_to_before_it_joined(parted_at):
    ledgers = {peer: ledger_of(peer, stages=2) for peer in (A, B, C)}
    play(ledgers, range(1, 10), {A: 6, B: 6})
    play(ledgers, [10], {A: 6, B: 6, C: 0})
    ledgers[C].merge_untrusted({peer: report(ledgers[peer]) for peer in (A, B)})
    play(ledgers, [11, 12], {A: 6, B: 6, C: 0})
    for peer in (A, C):  # B is gone
        ledgers[peer].switch_lineage(parted_at=parted_at, step=parted_at)
    play(ledgers, range(parted_at + 1, 15), {A: 6, C: 6})
    ledgers[C].merge_untrusted({A: report(ledgers[A])})
    assert table(ledgers[C]) == table(ledgers[A])
    assert table(ledgers[C])[A] == (14 * 6, 0)


def test_a_switch_keeps_the_work_from_before_a_rewind():
    ledgers = {A: ledger_of(A), B: ledger_of(B)}
    play(ledgers, range(1, 21), {A: 6, B: 6})
    ledger = restarted(ledgers[A], phase=1, first_step=5)
    ledger.accept(6, {A: 6, B: 6})
    ledger.switch_lineage(parted_at=0, step=9)
    assert table(ledger) == {A: (120, 0), B: (120, 0)}


@pytest.mark.parametrize("stepping", ["shared", "parallel"])
def test_an_amendment_that_continues_keeps_the_members_own_step(stepping):
    ledgers = {A: ledger_of(A, stepping), B: ledger_of(B, stepping)}
    play(ledgers, range(1, 21), {A: 6, B: 6})
    ledger = restarted(ledgers[A], phase=2, origin=0)
    for step in (20, 21):  # the first is replayed
        ledger.accept(step, {A: 6, B: 6})
    assert table(ledger) == {A: (126, 0), B: (126, 0)}
    assert ledger.state().rewound_steps == 0
    ledger.switch_lineage(parted_at=10, step=60)
    assert table(ledger) == {A: (60, 0), B: (60, 0)}


def test_a_member_that_missed_a_rewind_restarts_under_a_later_amendment():
    ledgers = {A: ledger_of(A), B: ledger_of(B)}
    play(ledgers, range(1, 21), {A: 6, B: 6})
    ledger = restarted(ledgers[A], phase=2, origin=1, first_step=5)
    ledger.accept(6, {A: 6, B: 6})
    assert table(ledger) == {A: (126, 0), B: (126, 0)}


def test_thinned_totals_are_close_lower_bounds():
    totals = Totals()
    for step in range(1, 1001):
        totals.add(step, 1)
    assert len(totals.points()) == POINTS_MAX
    assert all(0 <= step - totals.at(step).samples <= (1000 - step) / 3 for step in range(1001))
