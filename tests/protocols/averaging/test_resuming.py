"""When an exchange is resumed, and what a member refuses."""

import pytest

from murmura.protocols.averaging import caution
from murmura.protocols.averaging.attempts import can_be, what_to_begin
from murmura.protocols.averaging.events import (
    MeanReady,
    ResumeExchange,
    RoundFinished,
    StartExchange,
)
from murmura.protocols.averaging.messages import (
    Begin,
    Offer,
    Promise,
    Result,
    Trouble,
    encode_message,
)
from murmura.protocols.core import PeerDown, Received, Send
from murmura.protocols.ids import PeerID
from tests.protocols.averaging.net import A, B, C, Net

ID = bytes(32)
OFFER = Offer(1, (0, 1, 2), ())


def begun(*peers, **settings):
    net = Net(*peers, resumes=True, **settings)
    net.cores[peers[1]].caution["model"].finished([C])
    for peer in peers:
        net.want(peer)
    net.wait(0.1)
    return net, net.last(peers[0], StartExchange).round_id


@pytest.mark.parametrize(
    ("offer", "resumes"),
    [
        (OFFER, 1),
        (Offer(1, (0, 1, 2), (0,)), 1),
        (Offer(1, (0, 1, 2), (2,)), None),
        (Offer(2, (0, 1, 2), ()), None),
        (None, None),
    ],
)
def test_all_remaining_members_must_offer_the_same_exchange(offer, resumes):
    promises = {0: Promise(ID, 3, 0, None, OFFER), 1: Promise(ID, 3, 0, None, offer)}
    begin = what_to_begin(ID, 3, promises, members=3, quorum=2, troubles=())
    assert begin == Begin(ID, 3, (0, 1), resumes=resumes)


def test_an_owner_that_resumes_against_an_offer_is_accused():
    net, round_id = begun(A, B, C)
    effects = net.cores[B].handle(Received(net.now_s, A, Begin(round_id, 2, (0, 1), resumes=1)))
    assert Send(C, Trouble(round_id, 2, 0)) in effects
    assert not any(isinstance(effect, ResumeExchange) for effect in effects)


def test_departures_do_not_use_up_the_attempts():
    peers = [PeerID(b"member-%d" % index) for index in range(7)]
    net, round_id = begun(*peers, attempts_max=2)
    for leaver in peers[4:]:
        del net.cores[leaver]
        for peer in net.cores:
            net.tell(peer, PeerDown(net.now_s, leaver))
    for peer in net.cores:
        exchange = net.last(peer, ResumeExchange).exchange
        net.tell(peer, MeanReady(net.now_s, round_id, exchange, (ID,) * 4))
    assert net.last(peers[0], RoundFinished).departed == tuple(peers[4:])


@pytest.mark.parametrize("earlier", [(0, 1), (0, 2), (0, 1, 3), (2, 1, 0)])
def test_a_result_must_come_from_a_larger_group_of_members(earlier):
    assert can_be(Result(2, (0, 1), (ID, ID), ((0, 1, 2),)), 2, 3, 2)
    assert not can_be(Result(2, (0, 1), (ID, ID), (earlier,)), 2, 3, 2)


def test_messages_of_other_runs_have_no_keys_that_earlier_releases_refuse():
    result = Result(1, (0, 1), (ID, ID))
    begin = encode_message(Begin(ID, 2, (0, 1), result, (0,)))["body"]
    assert "resumes" not in begin
    assert "earlier" not in begin["result"]
    assert "offer" not in encode_message(Promise(ID, 2, 1, result))["body"]


def test_caution_ends():
    memory = caution.DepartureHistory()
    memory.finished([A])
    memory.suspect_mean()
    for _ in range(caution.ROUNDS):
        assert memory.doubts(B)
        memory.finished(())
    assert not memory.doubts(A)
