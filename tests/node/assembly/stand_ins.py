"""A network and a service with which a daemon runs in memory."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.host.systemd import Supervisor
from murmura.node.machine.network import Network
from testkit.fakes.directory import MemoryDht
from testkit.fakes.host import MemoryNetwork


class Recorder(Supervisor):
    """Stands in for systemd; sets an event when the node is ready."""

    def __init__(self) -> None:
        super().__init__({})
        self.is_ready = trio.Event()
        self.stopped_within_s: float | None = None

    def ready(self) -> None:
        self.is_ready.set()

    def stopping(self, deadline_s: float) -> None:
        self.stopped_within_s = deadline_s


@asynccontextmanager
async def memory_network(
    config: NodeConfig, paths: Paths, identity: Identity, rng: random.Random
) -> AsyncIterator[Network]:
    async with MemoryNetwork.open() as network:
        host = network.join(identity.peer_id)
        yield Network(host=host, directory=MemoryDht().directory(identity))
