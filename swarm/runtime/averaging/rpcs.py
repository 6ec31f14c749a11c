"""The service of an all-reduce: calls that carry chunks, and one-way messages between the cores."""

from __future__ import annotations

from typing import Any, Final

from murmura.protocols.averaging.calls import (
    CallMessage,
    decode_call_untrusted,
    encode_call,
    is_call,
)
from murmura.protocols.averaging.messages import Message, decode_message_untrusted, encode_message
from murmura.protocols.wire.formats import UNCHECKED, Format
from murmura.swarm.runtime.calls.rpc import Rpc

AVERAGING_SERVICE: Final = "averaging"


def _decode_untrusted(data: Any) -> CallMessage | Message:
    return decode_call_untrusted(data) if is_call(data) else decode_message_untrusted(data)


def _encode(message: CallMessage | Message) -> Any:
    return encode_call(message) if isinstance(message, CallMessage) else encode_message(message)


AVERAGING: Final = Rpc(AVERAGING_SERVICE, Format(_decode_untrusted, _encode), UNCHECKED)
"""A chunk comes with a signature in a verified run, and may come with a `Receipt` in any other."""
