"""Strikes, accusations and the bound on gradients."""

import math

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.checks.accusations import WITNESSES, Accusation, Accusations, Accuse
from murmura.protocols.moe.checks.bound import GradientBound
from murmura.protocols.moe.checks.standing import Standing, Verdict
from murmura.protocols.moe.membership import DISTRUST_S
from murmura.protocols.moe.uid import ExpertUID
from murmura.protocols.wire.untrusted import decode_untrusted

PEERS = [PeerID(b"n%d" % number) for number in range(8)]
ME, HOST, FIRST, SECOND = PEERS[:4]
MEMBERS = PEERS[1:]
UID = ExpertUID("ffn0", (1,))


def hear(core, accuser, *hosts, remaining_s=100.0, members=MEMBERS):
    message = Accuse(tuple(Accusation(host, str(UID), remaining_s) for host in hosts))
    core.hear_untrusted(accuser, message, 0.0)
    return core.update(members, 0.0)


def test_one_accuser_excludes_no_host_however_often_it_repeats():
    core = Accusations(ME)
    for accuser in (FIRST, FIRST, HOST, PeerID(b"no member")):
        assert not hear(core, accuser, HOST, HOST)
    assert core.accusers(HOST) == [FIRST]


def test_two_accusers_exclude_a_host_for_the_shorter_term():
    core = Accusations(ME)
    hear(core, FIRST, HOST, remaining_s=9000.0)
    assert hear(core, SECOND, HOST) == {HOST: 100.0}
    assert not hear(core, SECOND)
    assert HOST in core.excluded
    core.update(MEMBERS, 100.0)
    assert not core.excluded


def test_an_excluded_member_confirms_nothing():
    core = Accusations(ME)
    hear(core, FIRST, HOST, SECOND)
    hear(core, SECOND, HOST)
    assert not hear(core, HOST, SECOND)


def test_two_accusers_cannot_exclude_half_of_the_members():
    core = Accusations(ME)
    for accuser in (FIRST, SECOND):
        hear(core, accuser, HOST, *PEERS[4:])
    assert len(core.excluded) == 3


def test_a_few_other_members_audit_an_accused_host():
    witnesses = set()
    for me in set(PEERS) - {FIRST}:
        core = Accusations(me)
        others = set(PEERS) - {me}
        hear(core, FIRST, HOST, members=others)
        if core.to_audit(others) == {HOST: UID}:
            witnesses.add(me)
    assert len(witnesses) == len(witnesses - {HOST}) == WITNESSES


def test_a_repeated_accusation_lasts_longer():
    core = Accusations(ME)
    for factor in (1, 2, 4, 8, 16, 32, 64, 64):
        core.accuse(HOST, UID, 0.0)
        assert core.own(0.0).accusations[0].remaining_s == factor * DISTRUST_S


@pytest.mark.parametrize("wrong", [{"uid": "?"}, {"remaining_s": math.nan}, {"remaining_s": 1e9}])
def test_a_malformed_accusation_is_refused(wrong):
    def receive(**fields):
        data = {"host": bytes(HOST), "uid": str(UID), "remaining_s": 1.0, **fields}
        Accusations(ME).hear_untrusted(FIRST, decode_untrusted(Accuse, {"accusations": [data]}), 0)

    receive()
    with pytest.raises(RemoteProtocolError):
        receive(**wrong)


def test_only_frequent_wrong_results_lead_to_an_accusation():
    standing = Standing(round_s=10.0)
    rare = [Verdict.WRONG, Verdict.UNCLEAR, *[Verdict.RIGHT] * 11] * 5
    assert not any(standing.record(HOST, verdict, 0.0) for verdict in rare)
    assert [standing.record(HOST, Verdict.WRONG, 0.0) for _ in range(3)] == [False, False, True]


def test_a_backup_is_trusted_once_its_host_has_passed_later_checks_in_both_directions():
    standing = Standing(round_s=10.0)

    def trusts(stored_s, *, is_accused=False):
        return standing.trusts_backup(HOST, stored_s=stored_s, now_s=30.0, is_accused=is_accused)

    assert trusts(20.0), "this node makes no checks"
    assert not trusts(20.0, is_accused=True)
    standing.record(HOST, Verdict.UNCLEAR, 10.0)
    assert not trusts(20.0)
    standing.was_right(HOST, 25.0, is_backward=False)
    standing.was_right(HOST, 15.0, is_backward=True)
    standing.record(HOST, Verdict.WRONG, 26.0)
    standing.was_right(HOST, 27.0, is_backward=True)
    assert trusts(10.0)
    assert not trusts(20.0)


def test_an_accuser_causes_one_audit_per_round_which_no_earlier_doubt_delays():
    standing = Standing(round_s=100.0)
    assert standing.start_audit(HOST, "unclear", 0.0)
    started = [standing.start_audit(HOST, "accused", now_s) for now_s in (1.0, 99.0, 101.0)]
    assert started == [True, False, True]


def test_the_bound_follows_the_strongest_recent_output_of_a_layer():
    bound = GradientBound(width=64)
    for layer, y_norm in (("weak", 0.01), ("strong", 100.0), ("strong", 1.0), ("weak", math.inf)):
        bound.note_output(layer, x_norm=1.0, y_norm=y_norm)
    assert bound.admits("strong", sent_norm=1.0, returned_norm=1000.0)
    assert not bound.admits("weak", sent_norm=1.0, returned_norm=1.0)
    assert not bound.admits("strong", sent_norm=1.0, returned_norm=math.nan)
