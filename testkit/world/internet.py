"""Stands in for p2pd and the DHT process: links that can be cut, routers, and records."""

from __future__ import annotations

import itertools
import logging
from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

import trio

from murmura.node.machine.network import Network
from murmura.node.machine.p2pd.framing import encode_delimited
from murmura.node.machine.p2pd.hop import HOP, STOP, Status, read_message
from murmura.node.machine.p2pd.hop_pb2 import HopMessage, RelayPeer, StopMessage
from murmura.protocols.ids import PeerID
from murmura.protocols.network.records import Statement
from murmura.protocols.network.relaying import relays_between
from murmura.protocols.wire.ports import (
    PeerUnreachableError,
    Signer,
    Stream,
    StreamClosedError,
    StreamHandler,
)
from testkit.fakes.directory import MemoryDht, MemoryDirectory
from testkit.fakes.host import Access, MemoryHost, MemoryNetwork
from testkit.world.processes import CURRENT, Process
from testkit.world.system import CLOCKS_AHEAD_S, START_UNIX_S

log = logging.getLogger(__name__)

DELAY_S: Final = 0.03
_TIMEOUT_S: Final = 30.0
"""A connection over a cut link is reset after this long."""
_DISCOVERY_S: Final = 5.0


class Internet:
    """Machines are known by the names of their processes."""

    def __init__(self, network: MemoryNetwork) -> None:
        self.network = network
        self.dht = MemoryDht(lambda: START_UNIX_S + trio.current_time())
        self.hosts: dict[PeerID, _Host] = {}
        self.delays_s: dict[str, float] = {}
        """A link has the longer delay of its two machines."""
        self.access: defaultdict[str, Access] = defaultdict(Access)
        """Unlimited, unless `homes.connect_homes` has been called."""
        self.relay: PeerID | None = None
        """If there is one, no other machine accepts a direct connection."""
        self.apart: frozenset[str] = frozenset()
        """One side of a partition."""
        self.broken_link: frozenset[str] = frozenset()
        self._detours: set[frozenset[PeerID]] = set()
        """The pairs that a relay has connected since their link broke."""
        self._names: dict[PeerID, str] = {}
        self._cut_s: dict[tuple[PeerID, PeerID], float] = {}

    def partition(self, *names: str) -> None:
        """Cut these machines off from the others. Without names, end the partition."""
        if names:
            log.info("cut off: %s", " ".join(names))
        self.apart = frozenset(names)
        self.update_links()

    def break_link(self, *names: str) -> None:
        """Cut only the link between these two machines. Without names, repair it.

        Once their connection has timed out, any member that reaches both can relay for them.
        """
        if names:
            log.info("broken link: %s", " ".join(names))
        self.broken_link = frozenset(names)
        self._detours.clear()
        self.update_links()

    def lacks_detour(self, *names: str) -> bool:
        """Tell whether the link between these machines is broken, and no relay connects them now."""
        online = (pair for pair in self._detours if pair <= self.hosts.keys())
        is_relayed = any(other in self.hosts[one].members() for one, other in online)
        return self.broken_link == set(names) and not is_relayed

    def is_direct(self, one: PeerID, other: PeerID) -> bool:
        is_local = self._names.get(other) == self._names[one]
        is_open = self.relay in (None, one, other)
        return is_local or (is_open and not self._is_broken(one, other))

    def is_relayed(self, one: PeerID, other: PeerID) -> bool:
        return self.relay is not None or {one, other} in self._detours

    def _is_broken(self, *pair: PeerID) -> bool:
        return self.broken_link == {self._names.get(peer) for peer in pair}

    def connect_by_relay(self, one: PeerID, other: PeerID) -> None:
        if self._is_broken(one, other):
            self._detours.add(frozenset((one, other)))
            self.update_links()
        self.network.connect(one, other)

    def is_separated(self, one: PeerID, other: PeerID) -> bool:
        """Tell whether not even a third machine could pass on their records."""
        pair = one, other
        is_asleep = any(self.hosts[p].process.is_suspended for p in pair if p in self.hosts)
        sides = {self._names[peer] in self.apart for peer in pair}
        return is_asleep or len(sides) > 1

    def update_links(self) -> None:
        for pair in itertools.combinations(self._names, 2):
            names = [self._names[peer] for peer in pair]
            link = self.network.link(*pair)
            link.delay_s = max(self.delays_s.get(name, DELAY_S) for name in names)
            has_detour = frozenset(pair) in self._detours
            if self.is_separated(*pair) or (self._is_broken(*pair) and not has_detour):
                link.cut = True
                self._cut_s.setdefault(pair, trio.current_time())
            elif link.cut:
                del self._cut_s[pair]
                self.network.heal(*pair)

    async def run(self) -> None:
        """Reset dead connections, until cancelled."""
        while True:
            await trio.sleep(_DISCOVERY_S)
            for (one, other), since_s in self._cut_s.items():
                if one in self.hosts and trio.current_time() > since_s + _TIMEOUT_S:
                    self.network.reset(one, other)

    @asynccontextmanager
    async def connect(self, signer: Signer) -> AsyncIterator[Network]:
        """Put the calling process online."""
        process = CURRENT.get()
        assert process is not None
        me = signer.peer_id
        if (earlier := self.hosts.get(me)) and earlier.process is process:  # after a preview
            earlier.resources.close()
        async with trio.open_nursery() as nursery:
            self.network.join(me)
            self.network.access[me] = self.access[process.name]
            host = self.hosts[me] = _Host(self, me, process, nursery)
            directory = _Directory(self, signer, host)
            self.dht.directories.append(directory)
            self._names[me] = process.name
            self.update_links()
            host.resources.callback(self._disconnect, host, directory)
            process.resources.callback(host.resources.close)
            await host.serve(STOP, _accept_circuit)
            if me != self.relay:
                nursery.start_soon(host.keep_discovering)
            try:
                yield Network(
                    host=host,
                    directory=directory,
                    peer_connected=lambda: nursery.start_soon(host.discover),
                    clock_set=directory.clock_set,
                    direct_peers=host.direct_peers,
                    relayed_peers=host.relayed_peers,
                    ping=host.ping,
                    use_relay=lambda relay: host,
                )
            finally:
                nursery.cancel_scope.cancel()

    def _disconnect(self, host: _Host, directory: _Directory) -> None:
        self.dht.directories.remove(directory)
        self.network.crash(host.peer_id)
        del self.hosts[host.peer_id]
        if not self.hosts.keys() - {self.relay}:
            self.dht.records.clear()


class _Host(MemoryHost):
    """A relayed connection lasts as long as its circuit, but its bytes take the direct link."""

    def __init__(
        self, internet: Internet, me: PeerID, process: Process, nursery: trio.Nursery
    ) -> None:
        super().__init__(internet.network, me)
        self.process = process
        self.resources = ExitStack()
        self._internet = internet
        self._nursery = nursery
        self._connections = internet.network.presence(me).connections
        self._dialling = trio.Lock()

    def members(self) -> list[PeerID]:
        return [peer for peer in self._connections if peer != self._internet.relay]

    def relayed_peers(self) -> list[PeerID]:
        return [peer for peer in self.members() if self._internet.is_relayed(self.peer_id, peer)]

    def reaches(self, peer: PeerID) -> bool:
        return not self._network.link(self.peer_id, peer).cut

    async def peers(self) -> Sequence[PeerID]:
        await trio.lowlevel.checkpoint()
        return self.members()

    async def direct_peers(self) -> dict[PeerID, str]:
        return {peer: "/memory/1" for peer in self._connections if self._is_direct(peer)}

    async def ping(self, peer: PeerID, seconds: float) -> bool:
        await trio.sleep(0 if self.reaches(peer) else seconds)
        return self.reaches(peer) and peer in self._connections

    async def connect(self, address: str) -> PeerID:
        peer = PeerID.from_text(address.rpartition("/p2p/")[2])
        await self._dial(peer)
        return peer

    async def open_stream(self, peer: PeerID, protocol: str) -> Stream:
        await self._dial(peer)
        return self._network.open_stream(self.peer_id, peer, protocol)

    async def serve(self, protocol: str, handler: StreamHandler) -> None:
        await super().serve(protocol, partial(self._handle, handler))

    async def discover(self) -> None:
        """Connect to the peers of peers, as lookups in the DHT do."""
        hosts = self._internet.hosts
        known = {peer for near in self.members() for peer in hosts[near].members()}
        for peer in sorted(known - {self.peer_id, *self._connections}):
            with suppress(PeerUnreachableError):
                await self._dial(peer)

    async def keep_discovering(self) -> None:
        while True:
            await trio.sleep(_DISCOVERY_S)
            await self.discover()

    async def _handle(self, handler: StreamHandler, stream: Stream) -> None:
        CURRENT.set(self.process)
        await trio.lowlevel.checkpoint()  # which holds it if the process is suspended
        with suppress(StreamClosedError):
            await handler(stream)

    def _is_direct(self, peer: PeerID) -> bool:
        return self._internet.is_direct(self.peer_id, peer)

    async def _dial(self, peer: PeerID) -> None:
        await trio.lowlevel.checkpoint()
        if peer == self.peer_id:
            raise PeerUnreachableError(peer, "a host cannot dial itself")
        if peer in self._connections or self._is_direct(peer):
            self._network.connect(self.peer_id, peer)
            return
        async with self._dialling:
            failure = PeerUnreachableError(peer, "no other peer is connected")
            for relay in await self._relays_to(peer):
                try:
                    if peer not in self._connections:
                        await self._nursery.start(self._hold_circuit, peer, relay)
                    return
                except PeerUnreachableError as error:
                    failure = error
            raise failure

    async def _relays_to(self, peer: PeerID) -> list[PeerID]:
        if self._internet.relay:
            return [self._internet.relay]
        return relays_between(self.peer_id, peer, await self.direct_peers())

    async def _hold_circuit(self, peer: PeerID, relay: PeerID, *, task_status: Any) -> None:
        circuit = await self.open_stream(relay, HOP)
        try:
            if not await _is_granted(circuit, peer):
                raise PeerUnreachableError(peer, "the relay has refused a circuit")
            self._internet.connect_by_relay(self.peer_id, peer)
            connection = self._connections[peer]
            task_status.started()
            while self._connections.get(peer) is connection:
                with trio.move_on_after(_DISCOVERY_S):
                    with suppress(StreamClosedError):
                        await circuit.receive_some(1)
                    if self._connections.get(peer) is connection:
                        self._network.reset(self.peer_id, peer)
        finally:
            await circuit.aclose()


async def _is_granted(circuit: Stream, peer: PeerID) -> bool:
    request = HopMessage(type=HopMessage.CONNECT, peer=RelayPeer(id=bytes(peer)))
    with suppress(StreamClosedError):
        await circuit.send_all(encode_delimited(request))
        return HopMessage.FromString(await read_message(circuit)).status == Status.OK
    return False


async def _accept_circuit(circuit: Stream) -> None:
    await read_message(circuit)
    await circuit.send_all(encode_delimited(StopMessage(type=StopMessage.STATUS, status=Status.OK)))
    await circuit.receive_some(1)


class _Directory(MemoryDirectory):
    """A node without a peer reads nothing. Records from across a partition are not renewed."""

    def __init__(self, internet: Internet, signer: Signer, host: _Host) -> None:
        super().__init__(internet.dht, signer)
        self.clock_ahead_s = lambda: CLOCKS_AHEAD_S.get(host.process.name, 0.0)
        self._internet = internet
        self._hosts = internet.hosts
        self._host = host

    def _read_untrusted(self, key: str) -> list[Statement]:
        found = super()._read_untrusted(key) if self._host.members() else []
        return [each for each in found if self._reaches(each.owner)]

    def _reaches(self, owner: PeerID) -> bool:
        is_isolated = owner in self._hosts and not self._hosts[owner].members()
        return not (is_isolated or self._internet.is_separated(self.peer_id, owner))
