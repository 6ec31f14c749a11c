"""The relay's messages as libp2p writes them, and anything else a peer may send instead."""

from __future__ import annotations

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.machine.p2pd.hop import (
    HopMessageError,
    Status,
    agreed_untrusted,
    hop_answer,
    stop_connect,
    wanted_peer_untrusted,
)
from testkit.fakes.signer import SeededSigner

PEER = SeededSigner(1).peer_id
ADDRESS = bytes.fromhex("047f000001060fa1")
CONNECT = b"\x08\x01\x12" + bytes([40 + 10, 0x0A, 38]) + PEER + b"\x12\x08" + ADDRESS


def test_a_request_names_the_peer_that_is_wanted() -> None:
    assert wanted_peer_untrusted(CONNECT) == PEER


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x08\x00",  # a reservation: there is nothing to reserve
        b"\x08\x01",
        b"\x08\x01\x12\x00",
        b"\x08\x01\x12\x05\x0a\x03abc"[:-1],
        CONNECT[:-3],
    ],
)
def test_what_asks_for_nobody_is_refused(message: bytes) -> None:
    with pytest.raises(HopMessageError):
        wanted_peer_untrusted(message)


def test_answers_are_those_of_the_specification() -> None:
    assert hop_answer(Status.OK) == b"\x04\x08\x02\x28\x64"
    assert hop_answer(Status.PERMISSION_DENIED) == b"\x05\x08\x02\x28\xca\x01"
    assert stop_connect(PEER) == b"\x2c\x08\x00\x12\x28\x0a\x26" + PEER
    assert agreed_untrusted(b"\x08\x01\x20\x64")
    assert not agreed_untrusted(b"\x08\x01\x20\xc8\x01")


@given(st.binary(max_size=200))
def test_any_bytes_are_read_or_refused(message: bytes) -> None:
    for read in (wanted_peer_untrusted, agreed_untrusted):
        with suppress(HopMessageError):
            read(message)
