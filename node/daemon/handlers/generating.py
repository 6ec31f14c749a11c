"""The control commands with which `murmura chat`, `serve` and `eval` compute through stages."""

from __future__ import annotations

import dataclasses
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.errors import ControlError
from murmura.node.machine.control.server import Handler, Params
from murmura.node.modes import info_of
from murmura.node.services import Generating
from murmura.protocols.staged_inference.route import GenerationError

if TYPE_CHECKING:
    from murmura.swarm.results.staged_inference.client import GenerationClient


def generation_commands(participation: Participation) -> dict[str, Handler]:
    commands = {
        "stages": _describe,
        "session_open": _open,
        "session_feed": _feed,
        "session_verify": _verify,
        "session_score": _score,
        "session_renew": _renew,
        "session_close": _close,
    }
    return {
        name: partial(_explaining, command, participation) for name, command in commands.items()
    }


async def _explaining(
    command: Callable[[Participation, Params], Awaitable[Any]],
    participation: Participation,
    params: Params,
) -> Any:
    try:
        return await command(participation, params)
    except GenerationError as error:
        code = "busy" if error.busy else "not-now"
        raise ControlError(code, str(error), "see `murmura help pipelines`") from error


async def _describe(participation: Participation, params: Params) -> dict[str, Any] | None:
    """Return None for a run without stages."""
    run = participation.membership.spec
    if run is None or not info_of(run.mode).stages(run):
        return None
    model = participation.local_run().model
    return {
        "step": _client(participation).swarm().step,
        "run": participation.run.canonical_bytes(),
        "folder": str(await trio.Path(model.folder).absolute()),
        "drafts": True,
    }


async def _open(participation: Participation, params: Params) -> int:
    step = params.get("step")
    if not (step is None or (type(step) is int and step >= 0)):
        raise ControlError("bad-params", "step must be a natural number")
    return _client(participation).open(
        step=step, untuned=bool(params.get("untuned")), interactive=bool(params.get("interactive"))
    )


async def _feed(participation: Participation, params: Params) -> dict[str, Any]:
    return dataclasses.asdict(await _client(participation).feed(_session(params), _tokens(params)))


async def _verify(participation: Participation, params: Params) -> dict[str, Any]:
    drafts = params.get("drafts")
    discard = params.get("discard")
    if type(drafts) is not int or type(discard) is not int:
        raise ControlError("bad-params", "drafts and discard must be integers")
    prediction = await _client(participation).verify(
        _session(params), _tokens(params), drafts=drafts, discard=discard
    )
    return dataclasses.asdict(prediction)


async def _score(participation: Participation, params: Params) -> dict[str, Any]:
    return dataclasses.asdict(await _client(participation).score(_session(params), _tokens(params)))


async def _renew(participation: Participation, params: Params) -> None:
    _client(participation).renew(_session(params))


async def _close(participation: Participation, params: Params) -> None:
    _client(participation).close(_session(params))


def _tokens(params: Params) -> list[int]:
    try:
        return [int(token) for token in str(params.get("tokens")).split()]
    except ValueError as error:
        raise ControlError("bad-params", "tokens must be integers separated by spaces") from error


def _session(params: Params) -> int:
    if not isinstance(number := params.get("session"), int):
        raise ControlError("bad-params", "session must be a result of session_open")
    return number


def _client(participation: Participation) -> GenerationClient:
    for member in participation.machine.services.members:
        if isinstance(member.service, Generating) and (client := member.service.generation()):
            return client
    raise ControlError(
        "not-now",
        "this node cannot generate yet",
        "wait until `murmura status` says serving; a paused node or a helper cannot generate",
    )
