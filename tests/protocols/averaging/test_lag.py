"""A group waits for the members that the previous mean has reached late."""

import itertools

import pytest

from murmura.protocols.averaging.events import StartExchange
from murmura.protocols.averaging.messages import Have, Result
from murmura.protocols.core import ContactsFound, PeerDown, Received
from murmura.protocols.ids import PeerID
from tests.protocols.averaging.net import A, B, C, Net

EXCHANGE_S = 20.0
FLOOR_S = 1.0


def committed():
    """Return a group in which A and B have just got the first mean, and C has not."""
    net = Net(A, B, C, gather_floor_s=FLOOR_S, gather_ceiling_s=3.0)
    net.begun()
    net.wait(EXCHANGE_S)
    net.deliver(A)
    net.deliver(B)
    return net


def version_at(net, place):
    contacts = net.cores[A].contacts
    return next(v for v in itertools.count(2) if contacts.place(net.now_s, "model", v) == place)


def gathering_s(net, *peers):
    """Return how long the next round takes to start if only these peers join."""
    version, began_s = version_at(net, A), net.now_s
    for peer in peers:
        net.want(peer, version)
    while net.last(A, StartExchange).version != version and net.now_s < began_s + 2 * EXCHANGE_S:
        net.wait(0.1)
    return pytest.approx(net.now_s - began_s, abs=0.5)


@pytest.mark.parametrize("place", [A, C])
@pytest.mark.parametrize("early", [{A}, {A, B}], ids=["one", "two"])
@pytest.mark.parametrize("training_s", [1, 30])
def test_members_that_a_slow_link_has_delayed_are_in_the_next_round(place, early, training_s):
    net, lag_s = committed(), 12
    version = version_at(net, place)
    for second in range(training_s + lag_s + 1):
        if second == lag_s:
            net.deliver(C)
        for peer in (A, B, C):
            if second == training_s + (0 if peer in early else lag_s):
                net.want(peer, version)
        net.wait(1)
    for peer in (A, B, C):
        begun = net.last(peer, StartExchange)
        assert (begun.version, len(begun.members)) == (version, 3)


@pytest.mark.parametrize("lag_s", [0, 5])
def test_the_wait_grows_by_the_measured_lag(lag_s):
    net = committed()
    net.wait(lag_s)
    net.deliver(C)
    assert gathering_s(net, A, B) == FLOOR_S + lag_s


@pytest.mark.parametrize("confirms", [False, True])
def test_a_member_that_feigns_a_lag_gains_at_most_the_time_of_the_exchange(confirms):
    net = committed()
    del net.cores[C]
    net.wait(3 * EXCHANGE_S)
    if confirms:
        result = Result(1, (0, 1, 2), (b"d" * 32,) * 3)
        have = Have(net.last(A, StartExchange).round_id, 1, result)
        net.tell(A, Received(net.now_s, C, have))
    assert gathering_s(net, A, B) == FLOOR_S + EXCHANGE_S


def test_nobody_waits_for_a_late_member_that_is_unreachable():
    net = committed()
    del net.cores[C]
    net.tell(A, PeerDown(net.now_s, C))
    assert gathering_s(net, A, B) == 0


def test_a_peer_that_was_not_in_the_round_gets_no_further_time():
    net = committed()
    net.wait(5)
    net.deliver(C)
    net.tell(A, ContactsFound(net.now_s, (A, B, C, PeerID(b"joining"))))
    assert gathering_s(net, A, B, C) == FLOOR_S
