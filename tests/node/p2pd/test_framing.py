"""Length prefixes, which come from untrusted peers."""

from __future__ import annotations

import pytest

from murmura.node.machine.p2pd.framing import MessageTooLongError, decode_length, encode_delimited
from murmura.node.machine.p2pd.hop_pb2 import RelayPeer


def test_a_message_is_prefixed_with_its_length() -> None:
    assert encode_delimited(RelayPeer(id=bytes(297))) == b"\xac\x02\x0a\xa9\x02" + bytes(297)


@pytest.mark.parametrize(
    ("prefix", "length"),
    [
        (b"", None),
        (b"\x00", 0),
        (b"\x7f", 127),
        (b"\xac", None),
        (b"\xac\x02", 300),
        (b"\x80\x20", 4096),
        (b"\x81\x80\x00", 1),
    ],
)
def test_a_length_is_known_at_its_last_byte(prefix: bytes, length: int | None) -> None:
    assert decode_length(prefix, 4096) == length


@pytest.mark.parametrize("prefix", [b"\x81\x20", b"\xff\xff", b"\x80\x80\x01", b"\x80\x80\x80"])
def test_an_excessive_or_endless_prefix_is_refused(prefix: bytes) -> None:
    with pytest.raises(MessageTooLongError):
        decode_length(prefix, 4096)
