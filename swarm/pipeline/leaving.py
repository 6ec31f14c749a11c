"""How a member leaves: a replica takes its place, or the other members take a copy of its stage."""

from __future__ import annotations

import logging
import math
from typing import Final

import trio

from murmura.protocols.pipeline.copies.core import Copies
from murmura.swarm.mode import Handover
from murmura.swarm.pipeline.copies.copying import Copying
from murmura.swarm.pipeline.peer import PipelinePeer

log = logging.getLogger(__name__)

_POLL_S: Final = 0.1
_RELEASE_S: Final = 10.0
"""The longest wait for the record that releases a member after its handover."""
_RELEASE_SHARE: Final = 0.2


def handover_problem(peer: PipelinePeer, copying: Copying | None) -> str:
    """Return why this node cannot leave for good without loss, or an empty string."""
    ledger = peer.ledger
    if peer.draining:
        return "this node is leaving already"
    if ledger.member is None or ledger.record is None:
        return "this node has not rejoined the run yet"
    if ledger.record.step == peer.settings.first_step:
        return ""
    if peer.state.complete is None:
        return "this node has not loaded its stage yet"
    if len(ledger.view) == 1 or ledger.lacks_majority:
        return "too few other members are online to take this node's stage"
    if copying is not None and _is_only_host(peer) and not _can_copy(copying.core):
        return "no member can take a copy of this node's stage yet"
    return ""


async def leave(
    peer: PipelinePeer, copying: Copying | None, left: trio.Event, seconds: float = math.inf
) -> Handover | None:
    """Leave the view within `seconds`. Return who has the stage now, or None if nothing is trained.

    Args:
      left: Set when a record has released this member.
    """
    member = peer.ledger.member
    peer.drain()
    if member is None:
        return None
    with trio.move_on_after(seconds) as scope:
        while not left.is_set():
            if copying is not None and _is_only_host(peer) and _can_copy(copying.core):
                reserve_s = min(_RELEASE_S, _RELEASE_SHARE * seconds)
                return await _leave_copy(peer, copying, left, scope.deadline - reserve_s)
            with trio.move_on_after(_POLL_S):
                await left.wait()
    record = peer.ledger.record
    if record is None or record.step == peer.settings.first_step:
        return None
    replicas = (m.peer for m in record.view.replicas(member.stage) if m.peer != peer.me)
    return Handover(member.stage, record.step, tuple(replicas))


async def _leave_copy(
    peer: PipelinePeer, copying: Copying, left: trio.Event, until_s: float
) -> Handover:
    hosted = peer.state.complete
    assert hosted is not None
    with trio.move_on_at(until_s):
        await peer.come_to_rest()
        await copying.hand_over(until_s - trio.current_time())
    holders = tuple(copying.core.recipients) if copying.core is not None else ()
    if holders:
        log.info("stage handed over: step=%d members=%d", hosted.version, len(holders))
    else:
        log.warning(
            "only this node has step %d of its stage: to leave for good, use `murmura leave`",
            hosted.version,
        )
    # Also without a copy: the others need a quorum to admit a replacement.
    peer.give_up_stage()
    with trio.move_on_after(_RELEASE_S):
        await left.wait()
    return Handover(hosted.stage, hosted.version, holders)


def _is_only_host(peer: PipelinePeer) -> bool:
    ledger = peer.ledger
    if ledger.member is None or peer.state.complete is None:
        return False
    return ledger.asked_to_stay or len(ledger.view.replicas(ledger.member.stage)) == 1


def _can_copy(core: Copies | None) -> bool:
    return core is not None and core.can_hand_over and bool(core.holdings.staying)
