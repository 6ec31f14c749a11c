"""Enters the phase of a new length or learning rate within the running process.

The mode drains and writes its checkpoint as for a stop, and a new one resumes from that. The
connections, the permanent services and a frozen base model stay.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

import trio

from murmura.node.daemon.devices.service import Devices
from murmura.node.daemon.participation.crediting import terms_of
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.building import mode_of
from murmura.node.daemon.training.service import TrainingService
from murmura.node.errors import NodeError
from murmura.protocols.owner.amendments.chain import Chain

log = logging.getLogger(__name__)

_REGROUP_S: Final = 60.0
"""A longer wait is shown as what it is."""
_POLL_S: Final = 0.25


def _can_switch(participation: Participation) -> bool:
    """Any other node has no training to interrupt, or a state that only a restart resets."""
    machine = participation.machine
    progress = participation.progress()
    is_up = any(member.training and member.up for member in machine.services.members)
    is_training = is_up and progress.in_run and 0 < (progress.step or 0) < (progress.steps or 0)
    is_sound = participation.checkpoints.enabled and not (progress.diverged or progress.disputed)
    # Evidence holds within one phase, and its service cannot be replaced.
    is_replaceable = not (machine.config.new_swarm or participation.run.security.verify)
    has_further_nodes = machine.services.find(Devices) is not None  # they restart with this one
    return is_training and is_sound and is_replaceable and not has_further_nodes


async def switch(participation: Participation, chain: Chain, enter: Callable[[], None]) -> bool:
    """Return False if the node has to restart after all, or is stopping.

    Args:
      enter: makes the chain's phase the active one on disk. Raises NodeError.
    """
    machine = participation.machine
    training = machine.services.find(TrainingService)
    if training is None or not _can_switch(participation):
        return False
    participation.applying = chain.phases[-1].number
    await machine.services.drain(machine.config.drain_s, machine.overtime.wait, only=[training])
    is_stored = not (training.unstored() or participation.checkpoints.unsaved)
    if not (is_stored and machine.lifecycle.takes_work) or training.progress().finished:
        return False
    models = [await training.end_phase()]
    try:
        enter()  # not in a thread, so that no other phase is scheduled meanwhile
        participation.membership.amend(chain.run)
        participation.new_epoch = False
        ledger = participation.ledger
        ledger.open(terms_of(participation), ledger.state(), ledger.history())
        mode, files = await trio.to_thread.run_sync(
            mode_of, participation, training.gpu, lambda: models.pop() if models else None
        )
    except NodeError as error:
        log.info("restarting to apply the amendment: %s", error.reason)
        return False
    training.start_phase(mode, files)
    return True


async def await_training(participation: Participation) -> None:
    """Show the amendment as being applied, until the run advances or its members are overdue."""
    number = participation.applying
    first = None
    until_s = trio.current_time() + _REGROUP_S
    while participation.applying == number:
        progress = participation.progress()
        first = first or progress.step
        is_overdue = trio.current_time() > until_s
        if (
            is_overdue
            or progress.problems
            or progress.finished
            or (progress.step or 0) > (first or 0)
        ):
            participation.applying = None
        await trio.sleep(_POLL_S)
