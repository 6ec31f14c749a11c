"""Calls between nodes: requests with one answer and one-way casts, over the Host port. Needs trio, not torch.

Specified in protocols/README.md, sections "Frames", "Handshake" and "Calls".
"""

from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ports import PeerUnreachableError, StreamClosedError
from murmura.swarm.calls.caller import Caller, CallerStatistics
from murmura.swarm.calls.guard import Guard, GuardLimits, Pace
from murmura.swarm.calls.messages import (
    Answer,
    CallError,
    CallTimeoutError,
    Incoming,
    Refusal,
    WireTensor,
)
from murmura.swarm.calls.rates import Rates
from murmura.swarm.calls.service import Service, ServiceStatistics
from murmura.swarm.calls.traffic import Traffic

CALL_FAILURES: Final = (
    CallError, CallTimeoutError, PeerUnreachableError, RemoteProtocolError, StreamClosedError,
)  # fmt: skip
"""Every way in which a call, or what it was answered, can come to nothing for a reason that is not ours."""

__all__ = [
    "CALL_FAILURES",
    "Answer",
    "CallError",
    "CallTimeoutError",
    "Caller",
    "CallerStatistics",
    "Guard",
    "GuardLimits",
    "Incoming",
    "Pace",
    "PeerUnreachableError",
    "Rates",
    "Refusal",
    "Service",
    "ServiceStatistics",
    "StreamClosedError",
    "Traffic",
    "WireTensor",
]
