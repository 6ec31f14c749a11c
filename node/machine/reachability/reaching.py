"""Dial-back checks: ask members whether they can dial this node, and do the same for them."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import trio

from murmura.node.machine.machine import Machine
from murmura.node.machine.public_address import maps_port
from murmura.node.machine.reachability.introducer import DirectPeers
from murmura.node.machine.reachability.rpcs import REACH
from murmura.protocols.ids import PeerID
from murmura.protocols.network.addresses import host_of, is_open, is_public
from murmura.protocols.network.reach import (
    NO_WAY_IN,
    PORTS_MAX,
    ReachReply,
    ReachRequest,
    Way,
    reach_from,
)
from murmura.protocols.status.services import ServiceSection
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller, Incoming, Refusal
from murmura.swarm.runtime.waiting import GrowingPause

ASK_FIRST_S: Final = 1.0
"""Delay of the first check; it then doubles. Best before training, as p2pd may have to restart."""
ASK_EVERY_S: Final = 300.0
ASKED_MAX: Final = 8
"""Members asked per check. One successful dial-back is enough."""

DIAL_S: Final = 3.0
"""Timeout for dialling all of a caller's ports at once. Routers drop such dials silently."""
DIALS_AT_ONCE: Final = 8
LIBP2P_GREETING: Final = b"\x13/multistream/1.0.0\n"
"""The first bytes that libp2p sends, unprompted, on an inbound TCP connection."""


log = logging.getLogger(__name__)


class Reaching:
    """Service that maintains `Machine.reach`."""

    name = "reach"

    def __init__(self, machine: Machine, caller: Caller) -> None:
        self._machine = machine
        self._caller = caller

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Request dial-backs periodically until cancelled."""
        task_status.started()
        pause = GrowingPause(first_s=ASK_FIRST_S, longest_s=ASK_EVERY_S)
        while True:
            await trio.sleep(pause.seconds * self._machine.rng.uniform(0.8, 1.2))
            await self.ask_members()
            pause.double()

    async def ask_members(self) -> None:
        """Ask some directly connected members. Without a response, nothing changes."""
        machine = self._machine
        direct = await machine.network.direct_peers()
        ports = tcp_ports(machine.host.addresses())
        if not ports:
            return
        answers: list[ReachReply] = []
        async with trio.open_nursery() as nursery:
            for peer in machine.rng.sample(sorted(direct), min(ASKED_MAX, len(direct))):
                nursery.start_soon(self._ask, peer, ReachRequest(ports=ports), answers)
        if answers:
            before = machine.reach
            machine.reach = reach_from(
                answers, mapped=_is_mapped(machine), connected=direct.values()
            )
            if machine.reach.no_way_in and not before.no_way_in:
                # Two homes that have just met by a reply code need no alarm.
                log.log(logging.INFO if machine.config.internet else logging.WARNING, NO_WAY_IN)
            if machine.reach.way in (Way.RELAYED, Way.NONE):
                machine.network.listen_by_quic()

    async def drain(self, deadline_s: float) -> None:
        """Nothing to drain."""

    def status(self) -> ServiceSection:
        return {}

    async def _ask(self, peer: PeerID, request: ReachRequest, answers: list[ReachReply]) -> None:
        caller = self._machine.relay_callers.get(peer, self._caller)
        with suppress(*CALL_FAILURES):
            answers.append(await REACH.ask(caller, peer, request))


class DialBack:
    """Serves dial-back requests, for members only."""

    def __init__(self, direct_peers: DirectPeers, *, relays: bool) -> None:
        self._direct_peers = direct_peers
        self._relays = relays
        self._dialling = 0

    @REACH.handler
    async def answer(self, incoming: Incoming, request: ReachRequest) -> ReachReply:
        """Dial the caller only at the address it connected from."""
        address = (await self._direct_peers()).get(incoming.peer, "")
        host = host_of(address)
        if host is None or self._dialling >= DIALS_AT_ONCE:
            raise Refusal("busy", "this node cannot dial back at the moment", 10.0)
        self._dialling += 1
        try:
            reached = await any_answers((str(host), port) for port in request.ports)
        finally:
            self._dialling -= 1
        return ReachReply(reached=reached, from_afar=is_public(address), relays=self._relays)


async def any_answers(places: Iterable[tuple[str, int]]) -> bool:
    """Return whether libp2p listens on one of these hosts and TCP ports, revealing no other listener."""
    answered = False

    async def dial(host: str, port: int) -> None:
        nonlocal answered
        with suppress(OSError, UnicodeError, trio.BrokenResourceError):
            async with await trio.open_tcp_stream(host, port) as stream:
                greeting = bytearray()
                while LIBP2P_GREETING.startswith(greeting) and len(greeting) < len(LIBP2P_GREETING):
                    if not (data := await stream.receive_some(len(LIBP2P_GREETING))):
                        break
                    greeting += data
            if greeting == LIBP2P_GREETING:
                answered = True
                nursery.cancel_scope.cancel()

    with trio.move_on_after(DIAL_S):
        async with trio.open_nursery() as nursery:
            for host, port in places:
                nursery.start_soon(dial, host, port)
    return answered


def tcp_ports(addresses: Iterable[str]) -> tuple[int, ...]:
    """Return a node's announced listening ports, those of public addresses first."""
    parts = [address.split("/") for address in sorted(addresses, key=is_public, reverse=True)]
    ports = (int(part[4]) for part in parts if len(part) > 4 and part[3] == "tcp")
    return tuple(dict.fromkeys(port for port in ports if port))[:PORTS_MAX]


def _is_mapped(machine: Machine) -> bool:
    """Return whether we are reached at a router's address: announced, but on no local interface."""
    if not maps_port(machine.config) or machine.config.announce:
        return False
    hosts = [host_of(address) for address in machine.host.addresses() if is_open(address)]
    return any(host is not None and not _is_ours(str(host)) for host in hosts)


def _is_ours(host: str) -> bool:
    """Test by binding, which succeeds only for local addresses. Sends no traffic."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
    return True
