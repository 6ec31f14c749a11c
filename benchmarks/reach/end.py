"""An endpoint for `benchmarks.reach.carried`: a bare transport that completes the handshake, so that members relay for it."""

from __future__ import annotations

import json
import struct
import sys
import time
from pathlib import Path
from typing import Any, Final

import trio

from benchmarks.workers import answer_line
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.p2pd.host import P2pdHost
from murmura.node.machine.p2pd.process import P2pdOptions
from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.run.public import RUN_SERVICE
from murmura.protocols.wire.ports import Stream, StreamClosedError
from murmura.protocols.wire.replies import Hello
from murmura.swarm.runtime.calls import Caller

TAKE: Final = "/benchmark/take/1"
PIECE_BYTES: Final = 1 << 20


async def main(folder: Path, port: int, relay: str, run: str) -> None:
    """Connect to the relay, then execute requests from standard input until it ends."""
    options = P2pdOptions(
        identity_path=folder / "identity.key",
        runtime_dir=folder,
        listen=(f"/ip4/0.0.0.0/tcp/{port}",),
    )
    identity = Identity.load_or_create(options.identity_path)
    async with P2pdHost.open(options, identity.peer_id) as host, trio.open_nursery() as nursery:
        await host.serve(TAKE, _take)
        caller = Caller(host, hello=Hello(run=RunID(bytes.fromhex(run))))
        await nursery.start(caller.run)
        helper = await host.connect(relay)
        await caller.call(helper, RUN_SERVICE, {}, deadline_s=30)
        answer_line({"peer": str(host.peer_id), "address": host.addresses()[-1]})
        while line := await trio.to_thread.run_sync(sys.stdin.readline):
            answer_line(await _send(host, **json.loads(line)))
        nursery.cancel_scope.cancel()


async def _send(host: P2pdHost, peer: str, size: int, times: int, address: str = "") -> Any:
    """Send `size` bytes `times` times, and return the seconds until each transfer was acknowledged."""
    if address:
        await host.connect(address)
    stream = await host.open_stream(PeerID.from_text(peer), TAKE)
    took = []
    piece = bytes(PIECE_BYTES)
    for _ in range(times):
        began_s = time.perf_counter()
        await stream.send_all(struct.pack("!Q", size))
        for sent in range(0, size, PIECE_BYTES):
            await stream.send_all(piece[: size - sent])
        await stream.receive_some(1)
        took.append(time.perf_counter() - began_s)
    await stream.aclose()
    return {"seconds": took, "relayed": PeerID.from_text(peer) not in await host.direct_peers()}


async def _take(stream: Stream) -> None:
    buffer = memoryview(bytearray(PIECE_BYTES))
    try:
        while True:
            head = bytearray(8)
            await stream.receive_into(memoryview(head))
            (size,) = struct.unpack("!Q", head)
            for taken in range(0, size, PIECE_BYTES):
                await stream.receive_into(buffer[: size - taken])
            await stream.send_all(b"k")
    except StreamClosedError:
        pass


if __name__ == "__main__":
    trio.run(main, Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3], sys.argv[4])
