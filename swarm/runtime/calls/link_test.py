"""The service `link-test`, which measures the bandwidth to a member in both directions."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Annotated, Final

import trio

from murmura.protocols.frames import Limits, TensorSpec
from murmura.protocols.ids import PeerID
from murmura.protocols.schema import Range
from murmura.protocols.wire.formats import plain
from murmura.swarm.runtime.calls import Answer, Caller, Incoming, WireTensor
from murmura.swarm.runtime.calls.endpoints import Endpoint
from murmura.swarm.runtime.calls.rpc import Rpc

_BYTES_MIN: Final = 8 * 1024
_BYTES_MAX: Final = 1024 * 1024
_GROWTH: Final = 4
_ENOUGH_S: Final = 0.4
"""A transfer of this length is timed well enough."""
_TRANSFER_S_MIN: Final = 1e-4


@dataclass(frozen=True, slots=True)
class Padding:
    byte_count: Annotated[int, Range(0, _BYTES_MAX)] = 0


LINK_TEST: Final = Rpc(
    "link-test",
    plain(Padding),
    plain(Padding),
    timeout_s=20.0,
    rate_min=1024.0,
    limits=Limits(header_bytes_max=4096, body_bytes_max=_BYTES_MAX, tensors_max=1),
)
"""A request names the size of the reply. Either may carry padding."""


@dataclass(frozen=True, slots=True)
class LinkSpeed:
    round_trip_s: float
    upload_bytes_s: float
    download_bytes_s: float


def link_test_wire() -> dict[str, Endpoint]:
    async def answer(incoming: Incoming) -> Answer:
        wanted = LINK_TEST.request.decode_untrusted(incoming.message)
        return LINK_TEST.answer(wanted, _padding(wanted.byte_count))

    return LINK_TEST.serve(answer)


async def time_link(caller: Caller, peer: PeerID, bytes_max: int) -> LinkSpeed:
    """Send ever longer messages in each direction, up to `bytes_max`. Raises one of CALL_FAILURES."""
    probe = _Probe(caller, peer, min(_BYTES_MAX, max(_BYTES_MIN, bytes_max)))
    round_trip_s = await probe.round_trip_s()
    upload_bytes_s = await probe.rate(round_trip_s, sends=True)
    return LinkSpeed(round_trip_s, upload_bytes_s, await probe.rate(round_trip_s, sends=False))


async def time_upload(caller: Caller, peer: PeerID) -> float:
    """Return the bytes per second on a link that is in use, erring low. Raises one of CALL_FAILURES."""
    probe = _Probe(caller, peer, _BYTES_MAX, transfer_share_min=0.5)
    return await probe.rate(await probe.round_trip_s(), sends=True)


@dataclass(frozen=True, slots=True)
class _Probe:
    caller: Caller
    peer: PeerID
    bytes_max: int
    transfer_share_min: float = 0.0
    """Of a call's time. Other traffic can make the round trip seem as long as the whole call."""

    async def round_trip_s(self) -> float:
        return min(await self._seconds(), await self._seconds())  # the first call opens the stream

    async def rate(self, round_trip_s: float, *, sends: bool) -> float:
        size = _BYTES_MIN
        while True:
            total_s = await (self._seconds(sent=size) if sends else self._seconds(received=size))
            if total_s >= round_trip_s + _ENOUGH_S or size == self.bytes_max:
                least_s = max(_TRANSFER_S_MIN, self.transfer_share_min * total_s)
                return size / max(least_s, total_s - round_trip_s)
            size = min(self.bytes_max, size * _GROWTH)

    async def _seconds(self, sent: int = 0, received: int = 0) -> float:
        began_s = trio.current_time()
        await LINK_TEST.exchange(self.caller, self.peer, Padding(received), _padding(sent))
        return trio.current_time() - began_s


def _padding(byte_count: int) -> tuple[WireTensor, ...]:
    """Random, because a tunnel may compress."""
    if not byte_count:
        return ()
    return (WireTensor(TensorSpec("uint8", (byte_count,)), memoryview(os.urandom(byte_count))),)
