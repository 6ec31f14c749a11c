"""What strangers send is a message, or a RemoteProtocolError."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.collective.messages import (
    FragmentStatus,
    Leaving,
    Message,
    Overtaken,
    PeerStatus,
    RoundBegins,
    StatusWanted,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.frames import unpack_untrusted

HASH = b"l" * 16
STANDING = PeerStatus(90, (FragmentStatus(60, (HASH, b"k" * 16), 90),))


@pytest.mark.parametrize(
    "message",
    [
        StatusWanted(),
        STANDING,
        PeerStatus(0, ()),
        RoundBegins(3, 90, HASH),
        Overtaken(3, HASH),
        Leaving(),
    ],
)
def test_messages_survive_the_wire(message: Message) -> None:
    assert decode_message_untrusted(encode_message(message)) == message


@pytest.mark.parametrize(
    ("field", "value"),
    [("fragment", 256), ("fragment", -1), ("line", b"short"), ("version", -1), ("version", 2**64)],
)
def test_a_call_out_of_bounds_is_refused(field: str, value: object) -> None:
    plain = encode_message(RoundBegins(3, 90, HASH))
    plain["body"][field] = value
    with pytest.raises(RemoteProtocolError):
        decode_message_untrusted(plain)


@pytest.mark.parametrize("hashes", [[], [HASH] * 9, [b"x"]])
def test_a_status_without_or_with_too_much_history_is_refused(hashes: list[bytes]) -> None:
    plain = encode_message(STANDING)
    plain["body"]["fragments"][0]["lines"] = hashes
    with pytest.raises(RemoteProtocolError):
        decode_message_untrusted(plain)


@given(st.binary(max_size=200))
def test_any_bytes_decode_or_blame_the_sender(raw: bytes) -> None:
    try:
        decode_message_untrusted(unpack_untrusted(raw))
    except RemoteProtocolError:
        return
