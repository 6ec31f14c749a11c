"""Whom a member relays for, within which bounds, and how pairs spread over the relays."""

from __future__ import annotations

from collections import Counter
from itertools import combinations

from murmura.protocols.network.relaying import (
    RELAYS_MAX,
    Circuits,
    RelayLimits,
    Verdict,
    relays_between,
)
from testkit.fakes.signer import SeededSigner

PEERS = [SeededSigner(number).peer_id for number in range(40)]
A, B, C, D = PEERS[:4]
LIMITS = RelayLimits(circuits_max=3, circuits_per_peer_max=2)


def test_members_are_carried_and_strangers_are_not() -> None:
    circuits = Circuits(LIMITS, relays=True)
    assert circuits.ask(A, B, members=False, connected=True) is Verdict.NOT_FOR_YOU
    assert circuits.ask(A, A, members=True, connected=True) is Verdict.NOT_FOR_YOU
    assert circuits.ask(A, B, members=True, connected=False) is Verdict.NOT_CONNECTED
    assert circuits.open == 0
    assert circuits.ask(A, B, members=True, connected=True) is Verdict.CARRIED
    assert circuits.open == 1


def test_a_stranger_does_not_learn_who_is_connected() -> None:
    circuits = Circuits(LIMITS, relays=True)
    answers = {circuits.ask(A, B, members=False, connected=there) for there in (True, False)}
    assert answers == {Verdict.NOT_FOR_YOU}


def test_a_volunteer_may_relay_for_nobody() -> None:
    circuits = Circuits(LIMITS, relays=False)
    assert circuits.ask(A, B, members=True, connected=True) is Verdict.NOT_FOR_YOU


def test_each_end_has_its_bound_whoever_asked() -> None:
    circuits = Circuits(LIMITS, relays=True)
    for other in (B, C):
        assert circuits.ask(A, other, members=True, connected=True) is Verdict.CARRIED
    for source, target in ((A, D), (D, A)):
        assert circuits.ask(source, target, members=True, connected=True) is Verdict.FULL
    circuits.close(A, B)
    assert circuits.ask(A, D, members=True, connected=True) is Verdict.CARRIED
    assert not circuits.has(B)


def test_all_together_have_one_too() -> None:
    circuits = Circuits(LIMITS, relays=True)
    pairs = list(zip(PEERS[::2], PEERS[1::2], strict=True))
    answers = [circuits.ask(one, other, members=True, connected=True) for one, other in pairs[:4]]
    assert answers == [Verdict.CARRIED] * 3 + [Verdict.FULL]


def test_both_ends_of_a_pair_choose_the_same_relays() -> None:
    chosen = relays_between(A, B, PEERS)
    assert chosen == relays_between(B, A, reversed(PEERS))
    assert len(chosen) == RELAYS_MAX
    assert not {A, B} & set(chosen)


def test_pairs_spread_over_those_who_can_relay() -> None:
    relays, homes = PEERS[:4], PEERS[4:]
    first = Counter(relays_between(*pair, relays)[0] for pair in combinations(homes, 2))
    fair = len(homes) * (len(homes) - 1) / 2 / len(relays)
    assert all(0.75 * fair < first[relay] < 1.25 * fair for relay in relays)


def test_of_few_pairs_each_relay_gets_its_share() -> None:
    """Two relays and five others: each home has two or three by either, whatever their hashes say."""
    relays, home, others = PEERS[:2], PEERS[2], PEERS[3:8]
    circuits: list[str] = []
    for other in others:
        first = relays_between(home, other, relays, circuits)[0]
        circuits.append(f"/ip4/8.8.8.8/tcp/1/p2p/{first}/p2p-circuit")
    assert sorted(Counter(circuits).values()) == [2, 3]
