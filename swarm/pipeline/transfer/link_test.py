"""Measures a member's upload, by sending padding to another member."""

from __future__ import annotations

from typing import Final

import trio

from murmura.protocols.formats import EMPTY, NIL
from murmura.protocols.frames import Limits, TensorSpec
from murmura.protocols.ids import PeerID
from murmura.swarm.runtime.calls import Answer, Caller, Incoming, WireTensor
from murmura.swarm.runtime.calls.rpc import Rpc

_SIZES: Final = (16 << 10, 64 << 10, 256 << 10, 1 << 20, 1 << 20)
"""The last one is repeated, because a new stream starts slowly."""
_LONG_ENOUGH_S: Final = 0.5
_SECONDS_MIN: Final = 1e-4
LINK_TEST: Final = Rpc(
    "link-test",
    EMPTY,
    NIL,
    timeout_s=60.0,
    limits=Limits(header_bytes_max=1024, body_bytes_max=max(_SIZES), tensors_max=1),
)


async def answer_link_test(incoming: Incoming) -> Answer:
    return Answer()


async def measure_upload(caller: Caller, peer: PeerID) -> float:
    """Return the bytes per second to a peer, erring low. Raises CALL_FAILURES."""

    async def seconds_for(size: int) -> float:
        padding = WireTensor(TensorSpec("uint8", (size,)), memoryview(bytes(size)))
        began_s = trio.current_time()
        await LINK_TEST.exchange(caller, peer, None, [padding])
        return max(_SECONDS_MIN, trio.current_time() - began_s)

    round_trip_s = min([await seconds_for(1), await seconds_for(1)])
    rate = 0.0
    for size in _SIZES:
        seconds = await seconds_for(size)
        rate = size / max(seconds - round_trip_s, seconds / 2)
        if seconds >= round_trip_s + _LONG_ENOUGH_S:
            break
    return rate
