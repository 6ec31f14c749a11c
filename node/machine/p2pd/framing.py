"""Length-prefixed protobuf messages, as p2pd and libp2p's relays frame them.

Readers take the prefix one byte at a time, because whatever follows the message belongs to the stream.
"""

from __future__ import annotations

import varint
from google.protobuf.message import Message


class MessageTooLongError(ValueError):
    """A length prefix exceeds the reader's limit."""


def encode_delimited(message: Message) -> bytes:
    """Serialize `message`, prefixed with its length as an unsigned varint."""
    body = message.SerializeToString()
    return bytes(varint.encode(len(body))) + body


def decode_length(prefix: bytes, bytes_max: int) -> int | None:
    """Decode the bytes of a length prefix read so far. Return None if more must follow.

    Raises:
      MessageTooLongError: as soon as the length must exceed `bytes_max`, or the prefix is padded
        by more than one byte beyond what `bytes_max` needs.
    """
    is_complete = bool(prefix) and prefix[-1] < 0x80
    at_least: int = varint.decode_bytes(prefix + b"\0")
    if at_least > bytes_max or (not is_complete and len(prefix) > len(varint.encode(bytes_max))):
        raise MessageTooLongError(f"a message of more than {bytes_max} bytes")
    return at_least if is_complete else None
