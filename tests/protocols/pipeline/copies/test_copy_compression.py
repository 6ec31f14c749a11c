"""Compressed pieces of copies."""

import random
import struct
import zlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.copies.compression import compress, decompress_untrusted
from murmura.protocols.pipeline.copies.messages import (
    Copy,
    PieceWanted,
    Round,
    encode_copy_message,
)
from murmura.protocols.pipeline.copies.pacing import LINK_SHARE, PIECE_BYTES_MAX, Pacer


@given(st.binary(max_size=16), st.integers(1, 200))
def test_any_piece_is_restored_and_none_grows(pattern, repeats):
    parts = compress(pattern * repeats)
    assert decompress_untrusted(parts) == pattern * repeats
    assert sum(map(len, parts)) <= len(pattern) * repeats


@pytest.mark.parametrize("offset", [0, 1])
def test_the_largest_piece_of_bfloat16_values_shrinks_by_three_tenths(offset):
    rng = random.Random(0)
    values = b"".join(struct.pack("<f", rng.gauss(0, 0.02))[2:] for _ in range(20_000))
    piece = (values * 30)[offset:][:PIECE_BYTES_MAX]
    parts = compress(piece)
    assert sum(map(len, parts)) < 0.7 * len(piece)
    assert decompress_untrusted(parts) == piece


@pytest.mark.parametrize(
    ("parts", "problem"),
    [
        ([], "0 parts"),
        ([b"text", b"text"], "cannot be decompressed"),
        ([zlib.compress(b"a"), zlib.compress(b"bc")], "differ in size"),
        ([zlib.compress(b"abc")[:-1]] * 2, "incomplete"),
        ([zlib.compress(bytes(PIECE_BYTES_MAX // 2 + 1))] * 2, "too large"),
    ],
)
def test_malformed_pieces_are_refused(parts, problem):
    with pytest.raises(RemoteProtocolError, match=problem):
        decompress_untrusted(parts)


def test_a_plain_request_is_that_of_earlier_releases():
    copy = Copy(Round(0, 1, bytes(32)), 0, "compact", bytes(32), 10)
    assert encode_copy_message(PieceWanted(copy, 0))["body"].keys() == {"copy", "offset"}


def test_compressed_pieces_fill_the_same_share_of_the_link():
    pacer, reader, now_s = Pacer(1e6), PeerID(bytes(38)), 0.0
    for _ in range(200):
        now_s, size = pacer.next_piece(now_s, reader, 1 << 30, paced=True)
        pacer.refund(reader, size // 2)
        pacer.sent(now_s, reader, size // 2, last=False)
    assert pacer.sent_bytes / now_s == pytest.approx(LINK_SHARE * 1e6, rel=0.01)
