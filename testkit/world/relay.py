"""The services of `murmura relay`, on a simulated machine."""

from __future__ import annotations

from murmura.node.daemon.relay.services import RelayServices
from murmura.protocols.network.relay_access import SECRET_BYTES, RelayLocation, RelayToken
from murmura.swarm.runtime.calls import Rates
from testkit.fakes.signer import SeededSigner
from testkit.world import threads
from testkit.world.internet import Internet
from testkit.world.processes import Process


class Relay:
    """Once it exists, the other machines connect only through it."""

    def __init__(self, internet: Internet) -> None:
        self._internet = internet
        self._signer = SeededSigner(0)
        internet.relay = self._signer.peer_id
        at = RelayLocation(peer=internet.relay, addresses=("/ip4/127.0.0.1/tcp/4001",))
        self.token = RelayToken(at=at, secret=bytes(SECRET_BYTES))
        self.start()

    @property
    def is_running(self) -> bool:
        return self.process.code is None

    def start(self) -> None:
        self.process = Process("relay", lambda: threads.wait(self._serve))

    async def _serve(self) -> None:
        async with self._internet.connect(self._signer) as network:
            services = RelayServices(network.host, network.direct_peers, self.token, Rates())
            await services.start()
            await services.caller.run()
