"""Learn from members whether they can dial this node, and tell them the same of themselves."""

from __future__ import annotations

import logging
import socket
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

import trio

from murmura.node.assembly.node import Node
from murmura.protocols.addresses import host_of, is_public
from murmura.protocols.ids import PeerID
from murmura.protocols.reach import (
    NO_WAY_IN,
    PORTS_MAX,
    REACH_SERVICE,
    ReachReply,
    ReachRequest,
    Way,
    reach_from,
    reach_reply_untrusted,
    reach_request_untrusted,
)
from murmura.protocols.schema import encode
from murmura.swarm.calls import CALL_FAILURES, Answer, Incoming, Refusal

ASK_FIRST_S: Final = 1.0
"""After the start, then at doubling intervals: best before training begins, since p2pd may have to start anew."""
MAPPED_S: Final = 5.0
"""The same, where a router is to open a port for us."""
ASK_EVERY_S: Final = 300.0
ASKED_MAX: Final = 8
"""Members asked each time; one that can dial us is enough."""
ASK_S: Final = 10.0
DIAL_S: Final = 3.0
"""For all ports of one asker at once. Routers let such a connection wait; they do not refuse it."""
DIALS_AT_ONCE: Final = 8
LIBP2P_GREETING: Final = b"\x13/multistream/1.0.0\n"
"""What libp2p sends to whoever connects by TCP, before it has heard anything."""


log = logging.getLogger(__name__)


class Reaching:
    """The service that keeps `Node.reach`."""

    name = "reach"

    def __init__(self, node: Node) -> None:
        self._node = node

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Ask members again and again, until cancelled."""
        task_status.started()
        pause_s = MAPPED_S if self._node.config.port_map else ASK_FIRST_S
        while True:
            await trio.sleep(pause_s * self._node.rng.uniform(0.8, 1.2))
            await self.ask_members()
            pause_s = min(2 * pause_s, ASK_EVERY_S)

    async def ask_members(self) -> None:
        """Ask some of those who have a connection of their own to us; without an answer nothing changes."""
        node = self._node
        direct = await node.network.direct_peers()
        ports = tcp_ports(node.host.addresses())
        if not ports:
            return
        answers: list[ReachReply] = []
        async with trio.open_nursery() as nursery:
            for peer in node.rng.sample(sorted(direct), min(ASKED_MAX, len(direct))):
                nursery.start_soon(self._ask, peer, ReachRequest(ports=ports), answers)
        if answers:
            before = node.reach
            node.reach = reach_from(answers, mapped=_is_mapped(node), connected=direct.values())
            if node.reach.no_way_in and not before.no_way_in:
                log.warning(NO_WAY_IN)
            if node.reach.way in (Way.RELAYED, Way.NONE):
                node.network.listen_by_quic()

    async def drain(self, deadline_s: float) -> None:
        """Nothing is held here."""

    def status(self) -> dict[str, Any]:
        return {}

    async def _ask(self, peer: PeerID, request: ReachRequest, answers: list[ReachReply]) -> None:
        with suppress(*CALL_FAILURES):  # members of earlier versions do not know the question
            answer = await self._node.caller.call(
                peer, REACH_SERVICE, encode(request), deadline_s=ASK_S
            )
            answers.append(reach_reply_untrusted(answer.message))


class DialBack:
    """Answers such questions, for members only."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._dialling = 0

    async def answer(self, incoming: Incoming) -> Answer:
        """Dial the asker where it is connected from, and nowhere else."""
        request = reach_request_untrusted(incoming.message)
        address = (await self._node.network.direct_peers()).get(incoming.peer, "")
        host = host_of(address)
        if host is None or self._dialling >= DIALS_AT_ONCE:
            raise Refusal("busy", "this node cannot dial back at the moment", 10.0)
        self._dialling += 1
        try:
            reached = await _any_answers(str(host), request.ports)
        finally:
            self._dialling -= 1
        relays = self._node.config.relay
        return Answer(
            encode(ReachReply(reached=reached, from_afar=is_public(address), relays=relays))
        )


async def _any_answers(host: str, ports: Iterable[int]) -> bool:
    """Whether libp2p answers at one of these TCP ports. Of anything else that listens there the asker learns nothing."""
    answered = False

    async def dial(port: int) -> None:
        nonlocal answered
        with suppress(OSError, trio.BrokenResourceError):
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
            for port in ports:
                nursery.start_soon(dial, port)
    return answered


def tcp_ports(addresses: Iterable[str]) -> tuple[int, ...]:
    """Return the ports at which a node says that it listens, those of public addresses first."""
    parts = [address.split("/") for address in sorted(addresses, key=is_public, reverse=True)]
    ports = (int(part[4]) for part in parts if len(part) > 4 and part[3] == "tcp")
    return tuple(dict.fromkeys(port for port in ports if port))[:PORTS_MAX]


def _is_mapped(node: Node) -> bool:
    """Whether we are found at an address of the router: one that we announce, though no interface here has it."""
    if not node.config.port_map or node.config.announce:
        return False
    hosts = [host_of(address) for address in node.host.addresses() if is_public(address)]
    return any(host is not None and not _is_ours(str(host)) for host in hosts)


def _is_ours(host: str) -> bool:
    """Ask the kernel, which binds to addresses of this machine only. Nothing is sent."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((host, 0))
        except OSError:
            return False
    return True
