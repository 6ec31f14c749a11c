"""Who relays for members only must be told again who we are when it has been started anew."""

from __future__ import annotations

from murmura.node.machine.lifecycle.introductions import ANSWERED_S, Introductions
from testkit.fakes.signer import SeededSigner

ONE, OTHER = (SeededSigner(number).peer_id for number in range(2))


def test_a_peer_that_introduces_itself_again_has_forgotten_us() -> None:
    introductions = Introductions()
    assert not introductions.is_new_to(ONE, 0.0), "we have not met yet"
    introductions.made(ONE, 1.0)
    assert not introductions.is_new_to(ONE, 2.0), "that is its answer"
    assert introductions.known_to({ONE, OTHER}) == {ONE}
    assert introductions.is_new_to(ONE, 1.0 + ANSWERED_S)
    assert introductions.known_to({ONE, OTHER}) == frozenset()


def test_who_has_gone_is_introduced_to_anew() -> None:
    introductions = Introductions()
    introductions.made(ONE, 1.0)
    introductions.known_to({OTHER})
    assert introductions.known_to({ONE}) == frozenset()
