"""Peers that serve and fetch files."""

from __future__ import annotations

import hashlib
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from murmura.protocols.ids import PeerID
from murmura.protocols.wire.replies import Hello
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.inputs.files.giving import GivenFiles
from murmura.swarm.inputs.files.manifests import FILES_SERVICE
from murmura.swarm.runtime.calls import Answer, Caller, Guard, Incoming, Service
from murmura.swarm.runtime.hosting.compute import ComputeThread
from testkit.fakes.host import MemoryNetwork
from testkit.fakes.signer import SeededSigner
from testkit.patience import PATIENCE_S

CONTENT = random.Random(1).randbytes((5 << 20) + 17)
SHA256 = hashlib.sha256(CONTENT).hexdigest()
AnswerCall = Callable[[Incoming], Awaitable[Answer]]


@dataclass
class World:
    network: MemoryNetwork
    fetcher: FileFetcher
    guard: Guard
    folder: Path
    count: int = 0

    async def donor(self, answer: AnswerCall | None = None, content: bytes = CONTENT) -> PeerID:
        """Serve a file with this content, under the hash of CONTENT whatever it is."""
        self.count += 1
        given = GivenFiles()
        path = self.folder / f"given{self.count}"
        path.write_bytes(content)
        assert await given.offer(path, hashlib.sha256(content).hexdigest())
        if content != CONTENT:  # a liar gives another file the name that is asked for
            file = given._files.popitem()[1]
            manifest = type(file.manifest)(
                SHA256, 0, file.manifest.tensors, file.manifest.chunk_bytes, file.manifest.chunks
            )
            given._files[SHA256] = type(file)(path, manifest)
        peer = SeededSigner(self.count).peer_id
        host = self.network.join(peer)
        await Service(
            host, FILES_SERVICE, answer=answer or given.answer, accept=lambda peer, hello: None
        ).start()
        return peer

    async def fetch(self, *donors: PeerID, bytes_max: int = len(CONTENT)) -> None:
        await self.fetcher.fetch(self.folder / "got", SHA256, donors, bytes_max=bytes_max)

    @property
    def got(self) -> bytes:
        return (self.folder / "got").read_bytes()


@asynccontextmanager
async def world(folder: Path) -> AsyncIterator[World]:
    async with (
        MemoryNetwork.open() as network,
        ComputeThread("codec") as codec,
        trio.open_nursery() as nursery,
    ):
        guard = Guard()
        caller = Caller(network.join(SeededSigner(0).peer_id), hello=Hello(), guard=guard)
        await nursery.start(caller.run)
        with trio.fail_after(PATIENCE_S):
            yield World(network, FileFetcher(caller, codec), guard, folder)
        nursery.cancel_scope.cancel()


def play(folder: Path, script: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        async with world(folder) as opened:
            await script(opened)

    trio.run(main)
