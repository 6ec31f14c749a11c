"""Connects two nodes without a third: one prints a reply code, and both dial until they meet."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, Literal, TypeAlias

import trio

from murmura.node.errors import ControlError
from murmura.node.machine.host.logs import DISPLAY
from murmura.node.machine.machine import Machine
from murmura.node.machine.p2pd.addresses import in_order_of_reach, split_peer
from murmura.node.machine.public_address import has_router_address
from murmura.node.stored.run.membership import Membership
from murmura.node.stored.team.store import Teams
from murmura.protocols.ids import PeerID
from murmura.protocols.network.addresses import is_open, is_public
from murmura.protocols.network.codes import CodeError
from murmura.protocols.network.invite import Invite
from murmura.protocols.network.reply_code import (
    ReplyCode,
    punch_targets,
    reply_code,
    reply_from_text,
)
from murmura.protocols.owner.team.announcement import content_of
from murmura.protocols.wire.ports import PeerUnreachableError

log = logging.getLogger(__name__)

OPEN_FIRST_S: Final = 4.0
OPEN_EVERY_S: Final = 12.0
"""Routers forget an unanswered UDP packet after 30 s."""
ROUNDS_PER_RESTART: Final = 15
"""go-libp2p stops using UDP and IPv6 after 100 failed dials, until p2pd is restarted."""
_REUNION_TURNS: Final = 7
"""Nodes that have met need no new code, but the other side first has to notice the lost connection."""
CONNECT_S: Final = 40.0
_RETRY_S: Final = 2.0
_USE_RELAY: Final = "start `murmura relay` on any reachable machine; see `murmura help connecting`"

Reach: TypeAlias = Literal["anywhere", "with a reply", "local"]


def reach_of(invite: Invite) -> Reach:
    """Say from where an invite can be used. IPv6 does not count, since many homes lack it."""
    if invite.relay or any(map(is_open, invite.addresses)):
        return "anywhere"
    return "with a reply" if has_router_address(invite.addresses) else "local"


async def wait_to_be_dialled(
    machine: Machine, membership: Membership, was_connected: trio.Event
) -> None:
    """While this node is alone, keep its router open for the members that it knows.

    Args:
      was_connected: Set once this node has had a peer, after which it needs no reply code.
    """
    needs_advice = bool(membership.addresses) and not machine.pausing.is_resting
    rounds = itertools.count(1)
    async with trio.open_nursery() as nursery:
        for turn in itertools.count():
            await trio.sleep(OPEN_EVERY_S if turn else OPEN_FIRST_S)
            own = machine.host.addresses()
            if await machine.host.peers():
                continue
            targets = punch_targets((*membership.targets(machine.peer_id), *membership.followers))
            is_behind_router = any(map(is_public, own)) and not any(map(is_open, own))
            if targets and is_behind_router and not await machine.network.direct_peers():
                if next(rounds) % ROUNDS_PER_RESTART == 0:
                    machine.network.restart()
                nursery.start_soon(_open_and_redial, machine, targets)
            has_met = is_behind_router and membership.remembered
            if (
                needs_advice
                and not was_connected.is_set()
                and turn >= (_REUNION_TURNS if has_met else 1)
                and own
                and not membership.first
            ):
                await machine.network.refresh_addresses()
                _advise(machine, machine.host.addresses() or own, membership)
                needs_advice = False


async def _open_and_redial(machine: Machine, targets: Sequence[str]) -> None:
    await machine.network.open_router(targets)
    machine.lifecycle.redial.set()


def _advise(machine: Machine, own: Sequence[str], membership: Membership) -> None:
    addresses = in_order_of_reach(split_peer(address)[1] for address in own)
    code = reply_code(machine.peer_id, addresses, membership.run_id, membership.run_key)
    log.warning(
        "no member answers: the inviter's node is stopped, has moved, or is behind a router;"
        " this node keeps trying"
    )
    if _can_meet(own, membership.addresses):
        log.info(
            "If it is running, send them this reply code: murmura connect %s", code, extra=DISPLAY
        )
        if membership.relay is None:
            log.info("If the code fails, ask them to %s.", _USE_RELAY, extra=DISPLAY)
        return
    if not has_router_address(membership.addresses):
        step = "ask them to start their command again with --internet, and to send its invite"
    elif machine.config.internet or machine.config.stun:
        step = f"ask them to {_USE_RELAY}"
    else:
        step = "press Ctrl-C, and use `murmura join INVITE --internet`"
    log.info("If they are on another network, %s.", step, extra=DISPLAY)
    log.info("On the same network, send them this: murmura connect %s", code, extra=DISPLAY)


def _can_meet(joining: Sequence[str], inviting: Sequence[str]) -> bool:
    """Tell whether a reply code may work between two networks."""

    def families(addresses: Sequence[str]) -> set[str]:
        return {address.split("/")[1] for address in addresses if is_public(address)}

    return any(map(is_open, joining)) or bool(families(joining) & families(inviting))


async def connect(machine: Machine, membership: Membership, text: str) -> PeerID:
    """Dial the author of a reply code, and return its ID. Raises ControlError."""
    try:
        code = _opened(text, machine, membership)
    except CodeError as error:
        hint = "copy the whole code that the joining node prints"
        raise ControlError("bad-params", f"invalid reply code: {error}", hint) from error
    if code.peer == machine.peer_id:
        raise ControlError("bad-params", "this is this node's own code", "send it to the inviter")
    if machine.banning.is_banned(code.peer):
        raise ControlError("bad-params", "this peer is banned", "see `murmura bans`")
    targets = punch_targets(code.addresses)
    ways = in_order_of_reach([*code.addresses, *targets])
    has_asked = machine.config.internet or bool(machine.config.stun)
    advice = _advice(machine.host.addresses(), code.addresses, has_asked=has_asked)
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


def _opened(text: str, machine: Machine, membership: Membership) -> ReplyCode:
    """A follower may reply to the invite of an earlier run of the team. Raises CodeError."""
    team = Teams(machine.paths).of_run(membership.run_id)
    for run in content_of(team.newest).runs if team else ():
        with suppress(CodeError, OSError):
            return reply_from_text(text, run, (machine.paths.run_dir(run) / "key").read_bytes())
    return reply_from_text(text, membership.run_id, membership.run_key)


async def _dial(machine: Machine, peer: PeerID, addresses: Sequence[str]) -> bool:
    with suppress(PeerUnreachableError, ValueError):
        return await machine.network.punch(peer, addresses, relays=False)
    return False


def _advice(ours: Sequence[str], theirs: Sequence[str], *, has_asked: bool) -> str:
    """Name the one next step. With `has_asked`, this node has tried to learn its public address."""
    if _can_meet(theirs, ours) or (has_asked and not has_router_address(ours)):
        return (
            f"if that node is still waiting, the routers allow no direct connection: {_USE_RELAY}"
        )
    if has_router_address(ours):
        return "ask for a new code from `murmura join INVITE --internet`"
    return "send a new invite from `murmura train DATA --internet` or `murmura run --internet`"
