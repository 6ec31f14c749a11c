"""The product's fetching and serving of shards, on a simulated node."""

from __future__ import annotations

from contextlib import suppress
from types import SimpleNamespace
from typing import Any, Final, cast

import trio

from murmura.node.daemon.files.shards import ShardSupply
from murmura.node.daemon.files.transfers import Transfers
from murmura.node.stored.checkpoints.room import Room
from murmura.node.stored.run.membership import Membership
from murmura.protocols.frames import Limits
from murmura.protocols.wire.ports import PeerUnreachableError
from murmura.protocols.wire.replies import Hello
from murmura.swarm.inputs.files.manifests import FILES_SERVICE
from murmura.swarm.runtime.calls import Caller, Rates
from murmura.swarm.runtime.calls.endpoints import Endpoint, Endpoints
from testkit.fakes.host import MemoryNetwork

_DIAL_S: Final = 10.0


class Supply:
    """The shards of one node. `place` is where its operator keeps the corpus."""

    def __init__(
        self,
        machine: Any,
        membership: Membership,
        room: Room,
        network: MemoryNetwork,
        *,
        place: str,
    ) -> None:
        self._me = machine.peer_id
        self._network = network
        shared = {"guard": machine.guard, "rates": Rates(), "run_key": None, "limits": Limits()}
        self._endpoints = Endpoints(machine.host, membership.run_id, **shared)
        self._transfers = Transfers(
            config=machine.config,
            membership=membership,
            host=machine.host,
            caller=Caller(machine.host, hello=Hello(run=membership.run_id), **shared),
            rng=machine.rng,
            room=room,
            name_of=lambda peer: peer.short,
            data_place=place,
        )
        end = cast("Any", SimpleNamespace(is_reached=_never))
        self.shards = ShardSupply(self._transfers, membership.run, end)

    async def run(self) -> None:
        transfers = self._transfers
        async with trio.open_nursery() as nursery:
            await nursery.start(transfers.caller.run)
            await self._endpoints.open({FILES_SERVICE: Endpoint(transfers.given.answer)})
            nursery.start_soon(self._stay_connected)
            await self.shards.run()

    async def _stay_connected(self) -> None:
        """Dial the other nodes, as the DHT does."""
        me = self._me
        while True:
            for other in sorted(self._network._present.keys() - {me}):
                with suppress(PeerUnreachableError):
                    self._network.connect(me, other)
            await trio.sleep(_DIAL_S)


async def _never() -> bool:
    """Every member gets its data back in the end, so none needs to finish without it."""
    return False
