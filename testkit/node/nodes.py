"""Whole nodes on the in-memory network: everything of a daemon but its processes, sockets and signals."""

from __future__ import annotations

import dataclasses
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import trio

from murmura.node.daemon.assembly.parts import assemble
from murmura.node.daemon.assembly.public import serve_public
from murmura.node.daemon.assembly.startup import Startup, _amended
from murmura.node.daemon.participation.participation import Participation
from murmura.node.machine.host.config import load
from murmura.node.machine.host.identity import Identity
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.node.machine.network import Network
from murmura.node.machine.reachability.punching import Punching
from murmura.node.machine.timekeeping import Timekeeping
from murmura.node.stored.run.membership import resolve
from murmura.protocols.ids import PeerID
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.calls.endpoints import SHORT
from testkit.fakes.directory import MemoryDht
from testkit.fakes.host import MemoryNetwork

RUN_TOML = f"""
name = "try"
[data]
pattern = "{{stdlib}}/**/*.py"
sha256 = "{"0" * 64}"
"""


@dataclasses.dataclass(slots=True)
class World:
    """What the nodes of one test share."""

    folder: Path
    network: MemoryNetwork
    dht: MemoryDht
    nursery: trio.Nursery
    clocks_ahead_s: dict[PeerID, float] = dataclasses.field(default_factory=dict)
    """Whose wall clock is wrong, and by how much."""
    _names: int = 0

    def run_file(self, text: str = RUN_TOML) -> str:
        path = self.folder / "run.toml"
        path.write_text(text)
        return str(path)

    async def node(self, name: str = "", *, amended: bool = False, **flags: Any) -> Participation:
        """Start a node that does everything but train. The same name is the same identity and state folder."""
        self._names += 1
        startup = make_startup(self.folder / (name or f"node{self._names}"), **flags)
        if amended:
            startup = _amended(startup)
        host = self.network.join(startup.identity.peer_id)
        directory = self.dht.directory(startup.identity)
        ahead_s = directory.clock_ahead_s = lambda: self.clocks_ahead_s.get(host.peer_id, 0.0)
        config = startup.effective.config
        lifecycle = NodeLifecycle(
            isolated_after_s=config.isolated_after_s,
            first=startup.membership.first,
            drain_s=config.drain_s,
        )
        network = Network(
            host=host,
            directory=directory,
            unix_s=lambda: self.dht.now_s() + ahead_s(),
            clock_set=directory.clock_set,
        )
        node = assemble(startup, lifecycle, network, random.Random(self._names))
        punching = Punching(node.machine, node.caller)
        await serve_public(node, punching)
        await self.nursery.start(node.caller.run)
        lifecycle.started()
        self.nursery.start_soon(node.machine.services.keep_running, node.joining)
        timekeeping = Timekeeping(node.machine, node.caller, node.run_endpoints(SHORT))
        self.nursery.start_soon(node.machine.services.keep_running, timekeeping)
        self.nursery.start_soon(node.machine.services.keep_running, punching)
        return node


@asynccontextmanager
async def open_world(folder: Path) -> AsyncIterator[World]:
    """Open a network and a directory for nodes; all of them end with the block."""
    async with MemoryNetwork.open() as network, trio.open_nursery() as nursery:
        yield World(folder, network, MemoryDht(), nursery)
        nursery.cancel_scope.cancel()


def make_startup(state_dir: Path, *, spec: RunSpec | None = None, **flags: Any) -> Startup:
    """Return what a daemon knows before its event loop runs, with its folders made."""
    flags = {"state_dir": str(state_dir), **flags}
    effective = load(flags, environ={"HOME": str(state_dir)})
    effective.paths.prepare()
    identity = Identity.load_or_create(effective.paths.identity)
    return Startup(
        effective=effective,
        identity=identity,
        membership=resolve(effective.config, effective.paths, identity.peer_id, run=spec),
        descriptors_max=1024,
    )


def invite_of(node: Participation) -> str:
    """Return what `murmura invite` prints."""
    return node.membership.invite(node.machine.host.addresses()).to_text()
