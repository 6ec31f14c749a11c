"""Connects two nodes without a third: one prints a reply code, and both dial until they meet."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from murmura.node.errors import ControlError
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.machine.machine import Machine
from murmura.node.machine.p2pd.addresses import in_order_of_reach, split_peer
from murmura.node.stored.run.membership import Membership
from murmura.protocols.addresses import is_open, is_public
from murmura.protocols.codes import CodeError
from murmura.protocols.ids import PeerID
from murmura.protocols.ports import PeerUnreachableError
from murmura.protocols.reply_code import punch_targets, reply_code, reply_from_text

log = logging.getLogger(__name__)

OPEN_FIRST_S: Final = 4.0
OPEN_EVERY_S: Final = 12.0
"""Routers forget an unanswered UDP packet after 30 s."""
ROUNDS_PER_RESTART: Final = 15
"""go-libp2p stops using UDP and IPv6 after 100 failed dials, until p2pd is restarted."""
CONNECT_S: Final = 40.0
_RETRY_S: Final = 2.0
_USE_RELAY: Final = "start `murmura relay` on any reachable machine; see `murmura help connecting`"


async def wait_to_be_dialled(machine: Machine, membership: Membership) -> None:
    """While this node is alone, keep its router open for the members that it knows."""
    needs_advice = bool(membership.addresses)
    rounds = itertools.count(1)
    async with trio.open_nursery() as nursery:
        for turn in itertools.count():
            await trio.sleep(OPEN_EVERY_S if turn else OPEN_FIRST_S)
            own = machine.host.addresses()
            if await machine.host.peers():
                needs_advice = False
                continue
            targets = punch_targets(membership.targets(machine.peer_id))
            is_behind_router = any(map(is_public, own)) and not any(map(is_open, own))
            if targets and is_behind_router and not await machine.network.direct_peers():
                if next(rounds) % ROUNDS_PER_RESTART == 0:
                    machine.network.restart()
                nursery.start_soon(_open_and_redial, machine, targets)
            if needs_advice and turn and own and not membership.first:
                _advise(machine.peer_id, own, membership)
                needs_advice = False


async def _open_and_redial(machine: Machine, targets: Sequence[str]) -> None:
    await machine.network.open_router(targets)
    machine.lifecycle.redial.set()


def _advise(peer: PeerID, own: Sequence[str], membership: Membership) -> None:
    addresses = in_order_of_reach(split_peer(address)[1] for address in own)
    code = reply_code(peer, addresses, membership.run_id, membership.run_key)
    log.warning(
        "no member answers: the inviter's node is stopped, has moved, or is behind a router."
        " Ask them to start it, or for a fresh invite; this node keeps trying"
    )
    log.info("if their node is running, ask them to enter: murmura connect %s", code, extra=DISPLAY)
    if not any(map(is_public, own)):
        log.info(
            "this code works only on the local network; for the internet, restart this node with"
            " --public-ip IP or --stun HOST",
            extra=DISPLAY,
        )
    if membership.relay is None:
        log.info("if that fails, %s", _USE_RELAY, extra=DISPLAY)


async def connect(machine: Machine, membership: Membership, text: str) -> PeerID:
    """Dial the author of a reply code, and return its ID. Raises ControlError."""
    try:
        code = reply_from_text(text, membership.run_id, membership.run_key)
    except CodeError as error:
        hint = "copy the whole code that the joining node prints"
        raise ControlError("bad-params", f"invalid reply code: {error}", hint) from error
    if code.peer == machine.peer_id:
        raise ControlError("bad-params", "this is this node's own code", "send it to the inviter")
    if machine.banning.is_banned(code.peer):
        raise ControlError("bad-params", "this peer is banned", "see `murmura bans`")
    targets = punch_targets(code.addresses)
    ways = in_order_of_reach([*code.addresses, *targets])
    advice = _advice(machine.host.addresses(), code.addresses)
    with trio.move_on_after(CONNECT_S):
        is_connected = any(map(is_open, ways)) and await _dial(machine, code.peer, code.addresses)
        while not is_connected:
            await machine.network.open_router(targets)
            if not (is_connected := await _dial(machine, code.peer, ways)):
                await trio.sleep(_RETRY_S)
        for address in reversed(code.addresses):
            membership.remember(f"{address}/p2p/{code.peer}")
        return code.peer
    raise ControlError("not-now", f"no connection to {code.peer.short} in {CONNECT_S:g} s", advice)


async def _dial(machine: Machine, peer: PeerID, addresses: Sequence[str]) -> bool:
    with suppress(PeerUnreachableError, ValueError):
        return await machine.network.punch(peer, addresses, relays=False)
    return False


def _advice(ours: Sequence[str], theirs: Sequence[str]) -> str:
    if any(map(is_public, ours)) and any(map(is_public, theirs)):
        return (
            f"if that node is still waiting, the routers allow no direct connection: {_USE_RELAY}"
        )
    return (
        "both nodes must know their public address: restart them with `murmura run --public-ip IP`,"
        f" and exchange a new invite and code. Or {_USE_RELAY}"
    )
