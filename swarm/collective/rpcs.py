"""The service that carries the messages between collective cores."""

from __future__ import annotations

from typing import Final

from murmura.protocols.collective.messages import (
    MESSAGES,
    PeerStatus,
)
from murmura.swarm.runtime.calls.rpc import Rpc

COLLECTIVE_SERVICE: Final = "collective"
COLLECTIVE: Final = Rpc(COLLECTIVE_SERVICE, MESSAGES, MESSAGES.only(PeerStatus))
