"""Lossless compression of a piece of a compact copy.

Every second byte of bfloat16 values holds the sign and most of the exponent, and takes few values.
Coding even and odd bytes separately therefore saves almost a third (as in ZipNN, arXiv:2411.05239).
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.pipeline.copies.pacing import PIECE_BYTES_MAX


def compress(piece: bytes) -> list[bytes]:
    """Return the even and the odd bytes compressed, or the piece alone if that is no larger."""
    halves = [_deflate(piece[0::2]), _deflate(piece[1::2])]
    return halves if sum(map(len, halves)) < len(piece) else [piece]


def decompress_untrusted(parts: Sequence[bytes | memoryview]) -> bytes:
    """Reverse `compress`. Raises RemoteProtocolError."""
    if len(parts) == 1:
        return bytes(parts[0])
    if len(parts) != 2:
        raise RemoteProtocolError(f"sent a piece in {len(parts)} parts")
    even, odd = map(_inflate, parts)
    if len(even) - len(odd) not in (0, 1):
        raise RemoteProtocolError("sent a piece whose halves differ in size")
    piece = bytearray(len(even) + len(odd))
    piece[0::2] = even
    piece[1::2] = odd
    return bytes(piece)


def _deflate(data: bytes) -> bytes:
    coder = zlib.compressobj(strategy=zlib.Z_HUFFMAN_ONLY)
    return coder.compress(data) + coder.flush()


def _inflate(data: bytes | memoryview) -> bytes:
    decoder = zlib.decompressobj()
    try:
        half = decoder.decompress(data, PIECE_BYTES_MAX // 2)
    except zlib.error as error:
        raise RemoteProtocolError("sent a piece that cannot be decompressed") from error
    if not decoder.eof:
        raise RemoteProtocolError("sent a piece that is incomplete or too large")
    return half
