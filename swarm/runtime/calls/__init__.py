"""RPC between nodes over the Host port: request-response calls and one-way casts. Torch-free.

Uses trio. Specified in protocols/README.md, sections "Frames", "Handshake" and "Calls".
"""

from typing import Final

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.wire.ports import PeerUnreachableError, StreamClosedError
from murmura.swarm.runtime.calls.caller import Caller, CallerStatistics
from murmura.swarm.runtime.calls.guard import Guard, GuardLimits, MinimumRate
from murmura.swarm.runtime.calls.messages import (
    Answer,
    CallError,
    CallTimeoutError,
    Incoming,
    Refusal,
    WireTensor,
)
from murmura.swarm.runtime.calls.rates import Rates
from murmura.swarm.runtime.calls.service import Service, ServiceStatistics
from murmura.swarm.runtime.calls.traffic import Traffic

CALL_FAILURES: Final = (
    CallError,
    CallTimeoutError,
    PeerUnreachableError,
    RemoteProtocolError,
    StreamClosedError,
)
"""All errors by which a call or its response can fail through no fault of this node."""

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
    "MinimumRate",
    "PeerUnreachableError",
    "Rates",
    "Refusal",
    "Service",
    "ServiceStatistics",
    "StreamClosedError",
    "Traffic",
    "WireTensor",
]
