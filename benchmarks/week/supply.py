"""The product's fetching and serving of shards, on a simulated node."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, cast

import trio

from murmura.node.assembly.duties import Duties
from murmura.node.assembly.shards import ShardSupply
from murmura.protocols.frames import Limits
from murmura.protocols.ports import PeerUnreachableError
from murmura.protocols.replies import Hello
from murmura.swarm.calls import Caller, Rates
from murmura.swarm.calls.endpoints import Endpoint, Endpoints
from murmura.swarm.files.giving import GivenFiles
from murmura.swarm.files.manifests import FILES_SERVICE
from tests.fakes.host import MemoryNetwork

_DIAL_S: Final = 10.0


class Supply:
    """Completes `node`, which stands in for a daemon's `Node`, with what shards need."""

    def __init__(self, node: Any, network: MemoryNetwork, *, place: str) -> None:
        self._node = node
        self._network = network
        node.given = GivenFiles()
        node.data_place = place
        node.names = {}
        self.shards = ShardSupply(node, node.run, cast("Any", SimpleNamespace(is_reached=_never)))

    async def run(self, limits: Limits, is_paused: bool) -> None:
        node = self._node
        run_id = self._node.run.run_id
        shared = {"guard": node.guard, "rates": Rates(), "run_key": None, "limits": limits}
        node.caller = Caller(node.host, hello=Hello(run=run_id), **shared)
        endpoints = Endpoints(node.host, run_id, **shared)
        async with trio.open_nursery() as nursery:
            await nursery.start(node.caller.run)
            await endpoints.open({FILES_SERVICE: Endpoint(node.given.answer)})
            nursery.start_soon(self._stay_connected)
            await (Duties(node).run() if is_paused else self.shards.run())

    async def _stay_connected(self) -> None:
        """Dial the other nodes, as the DHT does."""
        me = self._node.peer_id
        while True:
            for other in sorted(self._network._present.keys() - {me}):
                with suppress(PeerUnreachableError):
                    self._network.connect(me, other)
            await trio.sleep(_DIAL_S)


async def _never() -> bool:
    """Every member gets its data back in the end, so none needs to finish without it."""
    return False
