"""Quotas, positions and expiry of a stage's sessions."""

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import encode
from murmura.protocols.staged_inference.calls import (
    IDLE_S,
    FeedCall,
    HoldCall,
    Weights,
    call_untrusted,
)
from murmura.protocols.staged_inference.sessions import SESSIONS_MAX, RefusedError, Sessions

A, B, C = (PeerID(name) for name in (b"ann", b"bob", b"cat"))


@pytest.fixture
def sessions():
    return Sessions(bytes_max=100, parameter_bytes=1000)


def hold(sessions, peer, number=0, *, wanted=5, step=5, now_s=0.0, hosts=True):
    call = HoldCall(session=number, stage=0, weights=Weights(0, wanted))
    sessions.hold(now_s, peer, call, step=step, hosts=hosts)


def feed_call(position, count):
    return FeedCall(session=0, stage=0, weights=Weights(0, 5), position=position, count=count)


def begin(sessions, peer, position, count):
    return sessions.begin(peer, feed_call(position, count), step=5, token_bytes=1)


def refusal(call, *args, **options):
    with pytest.raises(RefusedError) as caught:
        call(*args, **options)
    return caught.value.code


def test_a_member_gets_half_of_the_cache(sessions):
    for peer in A, B, C:
        hold(sessions, peer)
    assert refusal(begin, sessions, A, 0, 51) == "busy"
    begin(sessions, A, 0, 50)
    begin(sessions, B, 0, 50)
    assert refusal(begin, sessions, C, 0, 1) == "busy"
    sessions.release(A, 0)
    begin(sessions, C, 0, 1)
    assert sessions.cache_bytes == 51


def test_new_identities_cannot_crowd_out_the_hosts(sessions):
    for number in range(SESSIONS_MAX // 2):
        hold(sessions, PeerID(b"guest %d" % number), hosts=False)
    assert refusal(hold, sessions, C, hosts=False) == "busy"
    for number in range(SESSIONS_MAX // 2):
        hold(sessions, A, number)
    assert refusal(hold, sessions, B) == "busy"


def test_old_weights_are_shared_and_their_number_is_bounded(sessions):
    hold(sessions, A)
    hold(sessions, B, step=7)
    assert refusal(hold, sessions, C, wanted=6, step=7) == "step-passed"
    hold(sessions, C, wanted=7, step=7)
    assert refusal(hold, sessions, C, 1, wanted=8, step=8) == "busy"
    hold(sessions, C, 1, wanted=None, step=8)
    hold(sessions, C, wanted=8, step=8)
    assert sessions.steps == {5, 8}


def test_a_session_belongs_to_its_peer(sessions):
    hold(sessions, A)
    sessions.release(B, 0)
    assert refusal(begin, sessions, B, 0, 1) == "input-gone"
    begin(sessions, A, 0, 1)


def test_a_failed_call_discards_the_cache(sessions):
    hold(sessions, A)
    sessions.finish(0.0, begin(sessions, A, 0, 3), "cache")
    running = begin(sessions, A, 3, 1)
    assert refusal(begin, sessions, A, 4, 1) == "failed"
    sessions.finish(0.0, running, None)
    assert {refusal(begin, sessions, A, position, 1) for position in (3, 4)} == {"input-gone"}
    assert sessions.cache_bytes == 0


def test_only_idle_sessions_expire(sessions):
    for peer in A, B, C:
        hold(sessions, peer)
    hold(sessions, B, now_s=1.0)
    begin(sessions, C, 0, 1)
    for now_s, left in (IDLE_S - 1, 3), (IDLE_S, 2), (IDLE_S + 1, 1):
        sessions.expire(now_s)
        assert len(sessions) == left


@pytest.mark.parametrize(
    "change", [{"count": 0}, {"count": 129}, {"position": -1}, {"kind": []}, {"weights": 3}]
)
def test_a_malformed_call_is_refused(change):
    call = feed_call(0, 1)
    assert call_untrusted(encode(call)) == call
    with pytest.raises(RemoteProtocolError):
        call_untrusted(encode(call) | change)
