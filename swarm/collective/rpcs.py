"""The service that carries the messages between collective cores."""

from __future__ import annotations

from typing import Final

from murmura.protocols.collective.messages import (
    PeerStatus,
    decode_message_untrusted,
    encode_message,
)
from murmura.protocols.formats import Format
from murmura.swarm.calls.rpc import Rpc

COLLECTIVE_SERVICE: Final = "collective"
_MESSAGES: Final = Format(decode_message_untrusted, encode_message)
COLLECTIVE: Final = Rpc(COLLECTIVE_SERVICE, _MESSAGES, _MESSAGES.only(PeerStatus))
