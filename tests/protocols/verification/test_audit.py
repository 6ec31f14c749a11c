"""Who lies about its work is found and proven to; who accuses falsely is, too; and nobody else."""

from __future__ import annotations

import itertools

import pytest

from murmura.protocols.core import Received
from murmura.protocols.verification.audit import KEPT_MAX, REVEAL_S
from murmura.protocols.verification.events import Check
from murmura.protocols.verification.evidence import (
    GUILTY,
    INNOCENT,
    charge_subject,
    verdict_subject,
)
from murmura.protocols.verification.messages import Accusation, Verdict
from murmura.protocols.verification.selection import draw_order, draw_pairs
from murmura.protocols.verification.statements import digest, sign
from murmura.protocols.verification.suspensions import FIRST_ROUNDS
from tests.protocols.verification.group import RUN, Group, exchange_until_found


def test_among_the_honest_one_member_checks_one_other() -> None:
    group = Group(5)
    group.exchange()
    ((who, check),) = group.checks
    assert who != check.member
    assert not group.raw
    assert not group.blamed


def test_false_work_is_found_and_every_member_can_prove_it() -> None:
    group = Group(5)
    group.false = {3}
    assert exchange_until_found(group)
    assert group.liars == {3}
    assert {proven.reason for proven in group.proven} == {
        "submitted a result that it did not compute"
    }


def test_after_one_liar_the_others_are_looked_for() -> None:
    group = Group(7)
    group.false = {1, 2, 5}
    found = exchange_until_found(group)
    checks = len(group.checks)
    assert checks >= len(group.members), "in the exchange in which the first is found"
    for number in range(found + 1, found + 40):
        group.exchange(number)
    assert group.liars == {1, 2, 5}


@pytest.mark.parametrize("young", [False, True])
@pytest.mark.parametrize("colluders", [{0, 1, 2, 3}, {1, 3, 5, 7}, {2, 4, 7, 8}])
def test_colluders_that_cover_for_each_other_are_convicted_in_one_exchange(colluders, young):
    group = Group(9)
    group.young, group.false = young, colluders
    honest = group.outcome
    group.outcome = lambda who, check: "right" if who in colluders else honest(who, check)
    assert exchange_until_found(group)
    assert group.liars == colluders


def test_a_false_accuser_does_not_shield_the_member_that_it_should_check():
    group = Group(5)
    secrets = [digest("secret", member, 1) for member in range(5)]
    accuser, accomplice, *_, victim = draw_order(secrets, group.members)
    group.false = {accomplice}
    honest = group.outcome
    lies = {victim: "wrong", accomplice: "right"}
    group.outcome = lambda who, check: (
        lies.get(check.member, "right") if who == accuser else honest(who, check)
    )
    group.exchange()
    assert group.liars == {accuser, accomplice}


def test_who_judges_last_makes_the_evidence_stronger() -> None:
    group = Group(5)
    group.young, group.false = True, {3}
    group.exchange()
    voters = frozenset().union(*(proven.voters for proven in group.proven))
    assert voters == {*group.members} - {group.members[3]}


def test_in_a_young_run_all_liars_are_found_in_its_first_average() -> None:
    group = Group(7)
    group.young, group.false = True, {1, 2, 5}
    group.exchange()
    assert group.liars == {1, 2, 5}


def test_a_false_accusation_convicts_the_accuser() -> None:
    group = Group(5)
    honest = group.outcome
    group.outcome = lambda who, check: "wrong" if who == 2 else honest(who, check)
    assert exchange_until_found(group)
    assert group.liars == {2}
    assert {proven.reason for proven in group.proven} == {"accused a peer falsely"}


def test_who_has_recomputed_it_before_judges_without_doing_it_again() -> None:
    group = Group(4)
    group.exchange()
    ((judge, check),) = group.checks
    accuser = next(who for who in range(4) if who not in (judge, check.member))
    committed = group.committed(check.member, 1)
    word = sign(group.signers[accuser], RUN, charge_subject(committed.word.said), digest(0))
    accusation = Accusation(check.place, check.member, committed.word.said, 0, word.signature)
    for listener in range(4):
        if listener != accuser:
            received = Received(0.0, group.members[accuser], accusation)
            group.feed(group.members[listener], received)
    group.settle()
    assert [(who, c.member) for who, c in group.checks].count((judge, check.member)) == 1
    assert group.liars == {accuser}


def test_half_of_the_members_convict_nobody() -> None:
    group = Group(6)
    group.outcome = lambda who, check: "wrong" if who < 3 else "unknown"
    assert not exchange_until_found(group, rounds=20)


def test_a_small_group_convicts_nobody_in_a_large_run() -> None:
    group = Group(5)
    group.false = {3}
    group.judges = 10
    assert not exchange_until_found(group)


def test_newcomers_are_checked_and_judge_nobody_however_many_they_are() -> None:
    group = Group(9)
    group.joiners, group.judges = frozenset({1, 3, 4, 6, 8}), 4
    honest, group.false = group.outcome, {3}
    group.outcome = lambda who, check: "wrong" if who in group.joiners else honest(who, check)
    for number in range(1, 60):
        group.exchange(number)
    assert group.liars == {3}
    assert not group.joiners.intersection(who for who, _ in group.checks)
    assert group.joiners <= {check.member for _, check in group.checks}


def test_who_signs_two_commitments_is_found_at_once() -> None:
    group = Group(4)
    group.exchange(two_faced=1)
    assert group.liars == {1}
    assert not group.blamed


def test_who_signs_two_verdicts_is_proven_to_lie() -> None:
    group = Group(5)
    group.false = {3}
    exchange_until_found(group)
    judge = next(who for who, check in group.checks if check.member == 3)
    other = Group(5)
    other.exchange()
    other.raw.clear()
    listener = (judge + 1) % 5
    for guilty in (True, False):
        verdict = signed_verdict(other, judge, 3, guilty=guilty)
        other.feed(other.members[listener], Received(0.0, other.members[judge], verdict))
    other.settle()
    assert other.liars == {judge}


def signed_verdict(group: Group, judge: int, accused: int, *, guilty: bool) -> Verdict:
    committed = group.committed(accused, 1)
    matter = verdict_subject(committed.word.said)
    word = sign(group.signers[judge], RUN, matter, GUILTY if guilty else INNOCENT)
    place = committed.commitment.place
    return Verdict(place, accused, committed.word.said, guilty, word.signature)


def test_whoever_keeps_its_secret_is_checked_for_certain() -> None:
    order = draw_order([b"a", b"b"], [signer.peer_id for signer in Group(6).signers])
    silent = {order[2]}
    pairs = draw_pairs(order, silent, validators=1)
    assert order[2] in pairs.values()
    assert order[2] not in pairs
    assert len(pairs) == 2


def test_a_draw_waits_for_a_secret_only_for_a_while() -> None:
    group = Group(5)
    del group.cores[group.members[0]]
    group.exchange()
    assert not group.checks
    group.wait(REVEAL_S)
    assert 0 in {check.member for _, check in group.checks}


def test_a_secret_that_comes_before_the_mean_is_agreed_on_is_not_lost() -> None:
    group = Group(5)
    late = group.members[2]
    core = group.cores.pop(late)
    early: list[object] = []

    class Listening:
        def handle(self, event: object) -> list[object]:
            if isinstance(event, Received):
                early.append(event)
                return list(core.handle(event))
            early.insert(0, event)
            return []

    group.cores[late] = Listening()  # type: ignore[assignment]
    group.exchange()
    assert not group.checks
    group.cores[late] = core
    group.feed(late, early[0])
    group.settle()
    assert len(group.checks) == 1


@pytest.mark.parametrize("rounds", [KEPT_MAX, KEPT_MAX + 5])
def test_only_the_newest_exchanges_are_kept(rounds: int) -> None:
    group = Group(3)
    for number in range(1, rounds + 1):
        group.exchange(number)
    assert all(len(core._places) == KEPT_MAX for core in group.cores.values())


def accuse(group: Group, accuser: int, accused: int, chunk: int) -> None:
    commitment = group.committed(accused, 1).commitment
    word = sign(group.signers[accuser], RUN, charge_subject(commitment.said), digest(chunk))
    accusation = Accusation(commitment.place, accused, commitment.said, chunk, word.signature)
    for peer in group.members:
        if peer != group.members[accuser]:
            group.feed(peer, Received(0.0, group.members[accuser], accusation))


@pytest.mark.parametrize("hidden", [False, True])
def test_accusing_a_friend_of_a_correct_chunk_does_not_acquit_it(hidden: bool) -> None:
    """If the false chunk is hidden, only the validator can supply it."""
    group, cheater, friend, validator = Group(7), 0, 1, 2
    group.outcome = lambda who, check: "unknown"
    group.exchange()

    def outcome(who: int, check: Check) -> str:
        if who == friend or check.member != cheater or not (check.whole or check.chunk == 3):
            return "right"
        return "withheld" if hidden and check.witness == group.members[friend] else "wrong"

    group.outcome = outcome
    accuse(group, friend, cheater, 0)
    accuse(group, validator, cheater, 3)
    group.settle()
    assert group.liars == {cheater}


@pytest.mark.parametrize("outcome", ["unclear", "withheld"])
def test_an_inconclusive_check_gives_no_verdict_and_is_not_repeated(outcome: str) -> None:
    group = Group(5)
    group.outcome = lambda who, check: outcome
    group.exchange()
    group.checks.clear()
    for _ in range(2):
        accuse(group, 1, 0, 0)
        group.settle()
    assert sorted(who for who, _ in group.checks) == [2, 3, 4]
    assert not group.raw


def test_a_member_that_withholds_is_suspended_and_checked_when_it_returns() -> None:
    group = Group(5)
    group.outcome = lambda who, check: "withheld"
    group.exchange(0)
    ((validator, check),) = group.checks
    suspended, member = group.cores[group.members[validator]].suspended, check.member
    group.outcome = lambda who, check: "right"
    for number in range(1, FIRST_ROUNDS + 3):
        group.checks.clear()
        group.exchange(number)
        assert (group.members[member] in suspended) == (number <= FIRST_ROUNDS)
        if number > FIRST_ROUNDS:
            assert (validator, member) in {(who, check.member) for who, check in group.checks}
    assert not group.raw


@pytest.mark.parametrize(("cheater", "friend"), list(itertools.permutations(range(5), 2))[:8])
def test_cheating_in_the_last_round_is_always_proven(cheater: int, friend: int) -> None:
    group = Group(5)
    group.last = True
    group.outcome = lambda who, c: "wrong" if c.member == cheater and who != friend else "right"
    group.exchange()
    assert group.liars == {cheater}


def test_at_the_end_all_work_in_the_kept_rounds_is_checked() -> None:
    group = Group(5)
    for number in range(KEPT_MAX):
        group.last = number == KEPT_MAX - 1
        group.exchange(number)
    assert len({(check.place, check.member) for _, check in group.checks}) == 5 * KEPT_MAX
