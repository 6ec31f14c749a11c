"""Two that cannot exchange cost the others their time twice, and then one of them a round, now this one and now that."""

from __future__ import annotations

from collections import Counter

from murmura.protocols.averaging.events import (
    ExchangeFailed,
    FetchMean,
    MeanReady,
    RoundFinished,
    StartExchange,
)
from murmura.protocols.averaging.pair_failures import APART_MAX, FAILURES, KNOWN_MAX, PairFailures
from murmura.protocols.ids import PeerID
from tests.protocols.averaging.net import A, B, C, Net

D = PeerID(b"peer-3")


def average(net: Net, version: int) -> tuple[tuple[PeerID, ...], bool]:
    """Do a round in which C never gets anything from A; return who is left out, and whether C had to wait for that."""
    for peer in net.cores:
        net.want(peer, version)
    net.wait(0.2)
    begun = net.last(C, StartExchange)
    waited = begun.version == version and {A, C} <= {member.peer for member in begun.members}
    if waited:
        net.wait(5)
        net.tell(C, ExchangeFailed(net.now_s, begun.round_id, begun.exchange, A))
        net.wait(0.2)
    exchange = max(net.last(peer, StartExchange).exchange for peer in (B, D))
    for peer in net.cores:
        if net.last(peer, StartExchange).exchange == exchange:
            net.deliver(peer)
    net.wait(6)
    for peer, done in net.done.items():
        if isinstance(fetch := done[-1], FetchMean):
            net.tell(peer, MeanReady(net.now_s, fetch.round_id, fetch.exchange, fetch.digests))
    return net.last(B, RoundFinished).left_out, waited


def test_two_that_cannot_exchange_take_turns() -> None:
    net = Net(A, B, C, D)
    rounds = [average(net, version) for version in range(1, 41)]
    assert [waited for _, waited in rounds[:4]] == [True, True, False, False]
    assert sum(waited for _, waited in rounds) <= 6
    left_out = Counter(left_out for left_out, _ in rounds)
    assert left_out.keys() == {(A,), (C,)}
    assert min(left_out.values()) >= 10


def test_one_failure_is_a_hiccup_and_an_exchange_makes_up_for_all() -> None:
    pair_failures = PairFailures()
    pair_failures.learn((), (A,))
    pair_failures.learn((A,), ())
    pair_failures.learn((), (A,))
    assert not pair_failures.apart
    for _ in range(FAILURES - 1):
        pair_failures.learn((), (A, B))
    assert pair_failures.apart == {A}
    pair_failures.try_again()
    assert not pair_failures.apart


def test_what_is_remembered_is_bounded() -> None:
    pair_failures = PairFailures()
    crowd = [PeerID(b"peer-%d" % index) for index in range(KNOWN_MAX + 9)]
    apart = 0
    for _ in range(4 * APART_MAX):
        pair_failures.learn((), crowd[:3])
        apart = apart + 1 if pair_failures.apart else 0
    assert apart <= APART_MAX
    pair_failures.learn((), crowd)
    assert len(pair_failures) == KNOWN_MAX
