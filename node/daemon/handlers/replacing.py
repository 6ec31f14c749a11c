"""The commands with which a member leaves for good, and the others continue without one."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from murmura.node.daemon.devices.service import Devices
from murmura.node.daemon.leaving.holdings import holdings_of
from murmura.node.daemon.leaving.survey import survey
from murmura.node.daemon.monitoring.disclosure import stop_warning
from murmura.node.daemon.monitoring.status import SCHEMA_VERSION
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.training.service import TrainingService
from murmura.node.errors import ControlError
from murmura.node.machine.control.server import Handler, Params
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.swarm.mode import Handover, LastHolderError, NotReadyError, Recovering, Replacing


def replacing_commands(participation: Participation) -> dict[str, Handler]:
    return {
        "leave": partial(_leave, participation),
        "stop_waiting": partial(_stop_waiting, participation),
    }


async def _leave(participation: Participation, params: Params) -> dict[str, Any]:
    """Hand over without a deadline, and then drain. It continues if the client disconnects."""
    machine = participation.machine
    if participation.is_leaving:
        raise ControlError("not-now", "this node is leaving already", "see `murmura status`")
    participation.is_leaving = True
    try:
        handover = await _hand_over(participation, force=bool(params.get("force")))
        machine.lifecycle.drain("asked by `murmura leave`")
    except LastHolderError as error:
        is_paused = machine.lifecycle.snapshot.state is LifecycleState.PAUSED
        first = "use `murmura resume`" if is_paused else "wait for a member that can store it"
        hint = (
            f"{first}, and try again; or save the model with `murmura export PATH`, and then use"
            " `murmura leave --force`"
        )
        raise ControlError(
            "not-now", f"the node keeps running: of the connected members, {error}", hint
        ) from error
    except NotReadyError as error:
        hint = "see `murmura status`, and try again; `murmura stop` stops the node in any case"
        raise ControlError("not-now", f"nothing was handed over: {error}", hint) from error
    finally:
        participation.is_leaving = not machine.lifecycle.takes_work
    names = participation.names.known
    return {
        "deadline_seconds": machine.config.drain_s,
        "warning": stop_warning(participation) if handover.remaining else "",
        "stage": handover.stage,
        "step": handover.step or None,
        "holders": [{"peer_id": str(peer), "name": names.get(peer)} for peer in handover.holders],
        "remaining": list(handover.remaining),
    }


async def _hand_over(participation: Participation, *, force: bool) -> Handover:
    if participation.membership.spec is None:
        return Handover(None, 0, ())
    devices = participation.machine.services.find(Devices)
    of_devices = await devices.leave(force=force) if devices else []
    mode = _mode(participation)
    held = await holdings_of(participation, mode_hands_over=mode is not None)
    found = await survey(participation, held)
    if found.remaining and not force:
        raise LastHolderError(found.remaining)
    if not participation.machine.lifecycle.takes_work:
        raise NotReadyError("a stop or a pause came first")
    handover = Handover(None, held.step or 0, found.holders)
    try:
        handover = (await mode.hand_over() if mode else None) or handover
    except LastHolderError as error:
        if not force:
            raise
        handover = replace(handover, remaining=error.remaining)
    return replace(handover, remaining=(*of_devices, *found.remaining, *handover.remaining))


async def _stop_waiting(participation: Participation, params: Params) -> dict[str, Any]:
    service = participation.machine.services.find(TrainingService)
    try:
        if service is None or (mode := service.forceable()) is None:
            raise NotReadyError(
                "this node is paused, still starting, or in a run that waits for no member"
            )
        lost = mode.stop_waiting()
        if isinstance(mode, Recovering):
            await mode.recovered()
    except NotReadyError as error:
        raise ControlError("not-now", str(error), "see `murmura status`") from error
    return {"schema_version": SCHEMA_VERSION, "forced": True, "lost": lost}


def _mode(participation: Participation) -> Replacing | None:
    service = participation.machine.services.find(TrainingService)
    return service.replacing() if service is not None else None
