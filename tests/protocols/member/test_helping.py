"""The first that hosts begins a run that a helper founded, and nobody after it."""

from __future__ import annotations

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.member.helping import GONE_S, Beginning, begin_reply_untrusted
from testkit.fakes.signer import SeededSigner

FIRST, SECOND = (SeededSigner(number).peer_id for number in range(2))


def test_one_node_begins_the_run_and_is_told_so_again() -> None:
    beginning = Beginning(begun=False)
    assert beginning.ask(FIRST, 0.0)
    assert not beginning.ask(SECOND, 1.0)
    assert beginning.ask(FIRST, 2.0)


def test_the_next_one_may_when_the_first_has_gone_without_beginning() -> None:
    beginning = Beginning(begun=False)
    assert beginning.ask(FIRST, 0.0)
    beginning.heard(FIRST, 50.0, in_run=False)
    beginning.heard(SECOND, 100.0, in_run=False)
    assert not beginning.ask(SECOND, 49.0 + GONE_S)
    assert beginning.ask(SECOND, 50.0 + GONE_S)
    assert not beginning.ask(FIRST, 51.0 + GONE_S)


def test_nobody_begins_a_run_that_somebody_is_in() -> None:
    beginning = Beginning(begun=False)
    beginning.heard(SECOND, 0.0, in_run=True)
    assert not beginning.ask(FIRST, 1.0)
    assert not Beginning(begun=True).ask(FIRST, 0.0)


def test_a_malformed_answer_is_a_protocol_error() -> None:
    with pytest.raises(RemoteProtocolError):
        begin_reply_untrusted({"begin": 3})
