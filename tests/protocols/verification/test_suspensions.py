"""Suspensions grow when repeated, and always end."""

from __future__ import annotations

from murmura.protocols.ids import PeerID
from murmura.protocols.verification.suspensions import FORGIVEN_ROUNDS, KNOWN_MAX, Suspensions

PEER = PeerID(b"peer")


def rounds_missed(suspensions: Suspensions) -> int:
    suspensions.suspend(PEER)
    missed = 0
    suspensions.next_round()
    while PEER in suspensions:
        suspensions.suspend(PEER)  # a late check does not extend it
        suspensions.next_round()
        missed += 1
    return missed


def test_suspensions_grow_to_a_limit_and_are_forgiven() -> None:
    suspensions = Suspensions()
    assert [rounds_missed(suspensions) for _ in range(6)] == [8, 32, 128, 512, 2048, 2048]
    for _ in range(FORGIVEN_ROUNDS):
        suspensions.next_round()
    assert rounds_missed(suspensions) == 8


def test_only_the_newest_are_remembered() -> None:
    suspensions = Suspensions()
    peers = [PeerID(b"peer%d" % number) for number in range(KNOWN_MAX + 1)]
    for peer in peers:
        suspensions.suspend(peer)
    assert [peer for peer in peers if peer in suspensions] == peers[1:]
