"""The commands with which a member leaves for good, and the others continue without one."""

from __future__ import annotations

from functools import partial
from typing import Any

from murmura.node.control.server import Handler, Params
from murmura.node.errors import ControlError
from murmura.node.modes import info_of
from murmura.node.monitoring.disclosure import stop_warning
from murmura.node.monitoring.status import SCHEMA_VERSION
from murmura.node.participation.participation import Participation
from murmura.node.training.service import TrainingService
from murmura.swarm.mode import Handover, NotReadyError, Replacing


def replacing_commands(participation: Participation) -> dict[str, Handler]:
    return {
        "leave": partial(_leave, participation),
        "stop_waiting": partial(_stop_waiting, participation),
    }


async def _leave(participation: Participation, params: Params) -> dict[str, Any]:
    """Hand over without a deadline, and then drain. It continues if the client disconnects."""
    machine = participation.machine
    try:
        handover = await _hand_over(participation)
    except NotReadyError as error:
        hint = "see `murmura status`, and try again; `murmura stop` stops the node in any case"
        raise ControlError("not-now", f"nothing was handed over: {error}", hint) from error
    machine.lifecycle.drain("asked by `murmura leave`")
    names = participation.names.known
    holders = handover.holders if handover else ()
    return {
        "deadline_seconds": machine.config.drain_s,
        "warning": stop_warning(participation),
        "stage": handover.stage if handover else None,
        "step": handover.step if handover else None,
        "holders": [{"peer_id": str(peer), "name": names.get(peer)} for peer in holders],
    }


async def _hand_over(participation: Participation) -> Handover | None:
    run = participation.membership.spec
    if run is None or not (info_of(run.mode).stages(run) and participation.machine.config.host):
        return None
    return await _mode(participation).hand_over()


async def _stop_waiting(participation: Participation, params: Params) -> dict[str, Any]:
    try:
        _mode(participation).stop_waiting()
    except NotReadyError as error:
        raise ControlError("not-now", str(error), "see `murmura status`") from error
    return {"schema_version": SCHEMA_VERSION, "forced": True}


def _mode(participation: Participation) -> Replacing:
    service = participation.machine.services.find(TrainingService)
    if service is None or (mode := service.replacing()) is None:
        raise NotReadyError("this node is paused, still starting, or not in a pipeline")
    return mode
