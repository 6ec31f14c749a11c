"""How a member leaves: a replica takes its place, or the other members take a copy of its stage."""

from __future__ import annotations

import logging
import math
from collections.abc import Sequence
from typing import Final

import trio

from murmura.protocols.pipeline.copies.core import Copies
from murmura.swarm.mode import Handover, LastHolderError, NotReadyError, RunContext
from murmura.swarm.pipeline.copies.base_weights import (
    depends_on_members,
    stages_on_disk,
    weights_text,
)
from murmura.swarm.pipeline.copies.copying import Copying
from murmura.swarm.pipeline.monitoring import Monitor
from murmura.swarm.pipeline.peer import PipelinePeer

log = logging.getLogger(__name__)

_RELEASE_S: Final = 10.0
"""The longest wait for a leader to release a member after its handover."""
_RELEASE_SHARE: Final = 0.2


def handover_problem(peer: PipelinePeer, copying: Copying | None) -> str:
    """Return why this node cannot leave for good without loss, or an empty string."""
    ledger = peer.ledger
    if peer.draining:
        return "this node is leaving already"
    if ledger.member is None or ledger.record is None:
        return "this node has not rejoined the run yet"
    if ledger.record.step == peer.settings.first_step or ledger.is_spare:
        return ""
    if peer.state.complete is None:
        return "this node has not loaded its stage yet"
    if len(ledger.view) == 1 or ledger.lacks_majority:
        return "too few other members are online to take this node's stage"
    if copying is not None and _is_only_host(peer) and not _can_copy(copying.core):
        return "no member can take a copy of this node's stage yet"
    return ""


async def leave_for_good(
    context: RunContext,
    peer: PipelinePeer,
    copying: Copying | None,
    monitor: Monitor,
    left: trio.Event,
) -> Handover | None:
    """Pass on what only this node has, and then its stage. It stays if it raises NotReadyError."""
    if not context.options.host:
        _refuse_if_any(await _unhosted_weights(context, peer, monitor))
        return None
    _check_ready(peer, copying)
    if copying is None:
        _refuse_if_any(await _unhosted_weights(context, peer, monitor))
        return await leave(peer, None, left)
    try:
        await copying.pass_on()
        if copying.core is None:
            raise NotReadyError("this node has not rejoined the run yet")
        _refuse_if_any(copying.remaining)
        _check_ready(peer, copying)
        return await leave(peer, copying, left)
    finally:
        copying.departing = False


def _check_ready(peer: PipelinePeer, copying: Copying | None) -> None:
    if problem := handover_problem(peer, copying):
        raise NotReadyError(problem)


def _refuse_if_any(remaining: Sequence[str]) -> None:
    if remaining:
        raise LastHolderError(remaining)


async def _unhosted_weights(context: RunContext, peer: PipelinePeer, monitor: Monitor) -> list[str]:
    """Without an exchange of copies, only a stage's hosts are known to have its base weights."""
    if not depends_on_members(context):
        return []
    ledger = peer.ledger
    reports = await monitor.ask(set(ledger.view) - {peer.me})
    safe = {report.stage for report in reports.values()}
    if ledger.stage is not None and ledger.record and ledger.record.step > peer.settings.first_step:
        safe.add(ledger.stage)  # this node stays until a replica has it
    return [weights_text(stage) for stage in sorted(await stages_on_disk(context) - safe)]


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
    reserve_s = min(_RELEASE_S, _RELEASE_SHARE * seconds) if copying is not None else 0.0
    is_copying = trio.Event()
    with trio.move_on_after(seconds - reserve_s) as scope:
        async with trio.open_nursery() as nursery:
            if copying is not None:
                nursery.start_soon(_copy_if_needed, peer, copying, is_copying, scope)
            await left.wait()
            scope.cancel()
    if copying is not None and is_copying.is_set() and not left.is_set():
        handover = _copied(peer, copying, member.stage)
        # Also without a copy: the others need a quorum to admit a replacement.
        peer.give_up_stage()
        # If the leader has just died, only its successor can release this member.
        has_deadline = seconds < math.inf
        election_s = 0.0 if has_deadline else peer.settings.election_s
        with trio.move_on_after(reserve_s + election_s):
            await left.wait()
        return handover
    record = peer.ledger.record
    if record is None or record.step == peer.settings.first_step or member.is_spare:
        return None
    replicas = (m.peer for m in record.view.replicas(member.stage) if m.peer != peer.me)
    return Handover(member.stage, record.step, tuple(replicas))


async def _copy_if_needed(
    peer: PipelinePeer, copying: Copying, is_copying: trio.Event, scope: trio.CancelScope
) -> None:
    """Once no replica is left to take over, pass on a copy, and then cancel `scope`."""
    copying.observe()
    await copying.until(lambda core: _is_only_host(peer) and _can_copy(core))
    if copying.core is not None:
        is_copying.set()
        await peer.come_to_rest()
        await copying.hand_over(scope.deadline - trio.current_time())
        scope.cancel()


def _copied(peer: PipelinePeer, copying: Copying, stage: int) -> Handover:
    core = copying.core
    if core is not None and core.handover is not None and core.recipients:
        step = core.handover.round.step
        log.info("stage handed over: step=%d members=%d", step, len(core.recipients))
        return Handover(stage, step, tuple(core.recipients), tuple(copying.remaining))
    # Nobody misses the stage if all stop together, or restart for a recut.
    if core is not None and core.holdings.staying and not peer.ledger.held:
        log.warning(
            "no member has taken this stage's last state, so the run waits for this node;"
            " if it will not take part again, start it once more and use `murmura leave`"
        )
    step = peer.ledger.tally.step - 1
    return Handover(stage, step, (), (f"stage {stage} of step {step:,}", *copying.remaining))


def _is_only_host(peer: PipelinePeer) -> bool:
    ledger = peer.ledger
    if ledger.member is None or peer.state.complete is None:
        return False
    return ledger.asked_to_stay or len(ledger.view.replicas(ledger.member.stage)) == 1


def _can_copy(core: Copies | None) -> bool:
    return core is not None and core.can_hand_over and bool(core.holdings.staying)
