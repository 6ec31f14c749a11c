"""STUN responses, with the address of RFC 5769's example."""

import random
from ipaddress import IPv4Address

import pytest

from murmura.protocols.network.stun import mapped_address_untrusted, server_from_text

TRANSACTION = b"t" * 12
PADDED_NAME, ADDRESS = "80220001 78000000", "00200008 0001a147 e112a643"
RESPONSE = bytes.fromhex(f"01010014 2112a442 {TRANSACTION.hex()} {PADDED_NAME} {ADDRESS}")


def test_only_the_response_to_our_request_counts():
    assert mapped_address_untrusted(RESPONSE, TRANSACTION) == (IPv4Address("192.0.2.1"), 32853)
    assert mapped_address_untrusted(RESPONSE, bytes(12)) is None


def test_damaged_responses_raise_nothing():
    rng = random.Random(0)
    for at in [*range(len(RESPONSE))] * 20:
        assert mapped_address_untrusted(RESPONSE[:at], TRANSACTION) is None
        mapped_address_untrusted(RESPONSE[:at] + rng.randbytes(1) + RESPONSE[at + 1 :], TRANSACTION)


def test_server_names():
    assert server_from_text("example.org") == ("example.org", 3478)
    assert server_from_text(" stun:example.org:19302\n") == ("example.org", 19302)
    for text in ("a:0", "a:70000", "a..b", "http://a"):
        with pytest.raises(ValueError, match="HOST"):
            server_from_text(text)
