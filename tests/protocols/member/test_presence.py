"""Who gets a node's report, and who counts as present."""

from dataclasses import replace

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.member.presence import (
    ABSENT_S,
    PEERS_MAX,
    PROBLEM_MAX,
    REWORD_S,
    PresenceTable,
    SelfReport,
    Update,
)
from murmura.protocols.wire.untrusted import decode_untrusted

A, B, *CROWD = (PeerID(b"\x00\x24\x08\x01\x12\x20" + n.to_bytes(32)) for n in range(2 * PEERS_MAX))
OWN = SelfReport(name="attic", state="serving", problem="no step for 61 s")
LEFT = Update(SelfReport(state="left"))


def with_members(*peers):
    table = PresenceTable()
    for peer in peers:
        table.received(peer, Update(SelfReport(state="serving")))
    return table


def deliver(table, now_s, own=OWN, *, arrived=True):
    updates = table.take_updates(now_s, own)
    for peer in updates:
        table.sent(peer, arrived=arrived)
    return updates


def test_only_a_peer_that_has_called_gets_the_report_and_only_once():
    table = PresenceTable()
    table.connected(0, {A, B})
    assert deliver(table, 0) == {A: Update(), B: Update()}
    table.received(A, Update())
    assert deliver(table, 1) == {A: Update(OWN)}
    assert deliver(table, 9999) == {}


def test_a_member_that_restarts_during_a_call_gets_the_report_again():
    table = with_members(A)
    table.take_updates(0, OWN)
    table.received(A, Update())
    assert table.take_updates(1, OWN) == {}
    table.sent(A, arrived=True)
    assert deliver(table, 2) == {A: Update(OWN)}


def test_a_reworded_problem_waits_and_a_solved_one_does_not():
    table = with_members(A)
    deliver(table, 0)
    reworded = replace(OWN, problem="no step for 63 s")
    assert not deliver(table, 2, reworded)
    assert deliver(table, REWORD_S, reworded)
    assert deliver(table, REWORD_S, replace(OWN, problem=""))


def test_an_earlier_release_is_present_and_rarely_called():
    table = PresenceTable()
    table.connected(0, {A})
    assert sum(len(deliver(table, now_s, arrived=False)) for now_s in range(3600)) <= 12
    assert table.absent == []
    table.connected(3600, ())
    assert table.absent == [A]


def test_members_are_pinged_in_turn():
    table = with_members(A, B)
    assert [table.take_ping(now_s) for now_s in (0, 1, 2, 100)] == [A, B, None, A]
    table.pinged(A, answered=False)
    assert (table.absent, list(table.reports)) == ([A], [B])
    table.pinged(A, answered=True)
    assert table.absent == []


@pytest.mark.parametrize("leavers", [(), (A,), (A, B)])
def test_a_lost_member_has_not_left(leavers):
    table = with_members(A, B)
    for peer in leavers:
        table.received(peer, LEFT)
    for now_s in (0, 2 * ABSENT_S):
        table.connected(now_s, ())
        assert table.others_left == (leavers == (A, B))
    table.received(A, Update())
    assert not table.others_left


def test_visitors_cannot_keep_a_member_out_of_the_table():
    table = PresenceTable()
    table.connected(0, CROWD)
    table.received(A, Update(OWN))
    assert (table.reports, table.responding) == ({A: OWN}, PEERS_MAX)


@pytest.mark.parametrize("report", [{"problem": "x" * (PROBLEM_MAX + 1)}, {"name": 3}, "text"])
def test_a_malformed_report_is_refused(report):
    with pytest.raises(RemoteProtocolError):
        decode_untrusted(Update, {"report": report})
