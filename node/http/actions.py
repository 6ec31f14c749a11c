"""The control page's actions: a few commands of the control socket, over HTTP."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from typing import Any, Final

from quart import abort, request
from quart_trio import QuartTrio

from murmura.node.errors import NodeError, SettingError
from murmura.node.http.server import REQUEST_S
from murmura.node.machine.control.messages import REQUEST_BYTES_MAX, Request
from murmura.node.machine.control.server import Handler
from murmura.node.machine.host.hints import complete_hints
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.schema import SchemaError, decode
from murmura.protocols.status.node import NodeStatus

_ACTIONS: Final = frozenset(
    {"pause", "resume", "train_now", "settings", "configure", "invite", "connect"}
)
"""None of them takes a path, and each is safe to repeat."""


def add_actions(
    app: QuartTrio, commands: Mapping[str, Handler], status: Callable[[], NodeStatus]
) -> None:
    app.config["MAX_CONTENT_LENGTH"] = REQUEST_BYTES_MAX
    app.config["BODY_TIMEOUT"] = REQUEST_S

    @app.post("/api/actions/<name>")
    async def act(name: str) -> tuple[dict[str, Any], int]:
        if name not in _ACTIONS:
            abort(404)
        try:
            params = json.loads(await request.get_data())
            asked = decode(Request, {"method": name, "params": params})
        except (RecursionError, SchemaError, ValueError):
            abort(400)
        life = status()["life"]
        # The page retries until the restart is over, but a full disk may delay that indefinitely.
        if life["state"] == LifecycleState.DRAINING and not life["delay"]:
            abort(503)
        try:
            return await commands[name](asked.params), 200
        except SettingError as error:
            return {"reason": error.problem, "hint": error.hint, "setting": error.key}, 422
        except NodeError as error:
            return {"reason": error.reason, "hint": complete_hints(error.hint)}, 422
