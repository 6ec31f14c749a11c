"""The routes and errors of `murmura serve`."""

from __future__ import annotations

import json
import logging
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

import trio
from hypercorn.typing import ASGIReceiveCallable, ASGISendCallable, Scope
from quart import Response, request
from quart_trio import QuartTrio
from werkzeug.exceptions import HTTPException, RequestEntityTooLarge

from murmura.node.errors import ControlError, NodeError
from murmura.node.http.access import HEALTH, Access
from murmura.node.http.app import current_request
from murmura.node.http.completions.choices import choices_of
from murmura.node.http.completions.requests import (
    BODY_BYTES_MAX,
    Request,
    chat_request,
    text_request,
)
from murmura.node.http.completions.responses import Reply
from murmura.node.http.completions.scheduler import QueueFullError, Scheduler
from murmura.node.http.listener import CONNECTION, CONNECTIONS_MAX, BoundedListener
from murmura.node.http.server import REQUEST_S, serve_app
from murmura.node.machine.host.clock import unix_s
from murmura.protocols.schema import SchemaError
from murmura.swarm.inputs.inference.model import ContextError, LanguageModel, RequestError

log = logging.getLogger(__name__)

_CLEANUP: Final[ContextVar[AsyncExitStack]] = ContextVar("cleanup")
"""Unwinds when the response is sent or the client has left. Quart's teardown precedes streaming."""
_HEADERS: Final = {401: {"WWW-Authenticate": "Bearer"}, 429: {"Retry-After": "1"}}
_PREFLIGHT: Final = {
    "Access-Control-Allow-Methods": "GET, POST",
    "Access-Control-Allow-Headers": "Authorization, *",  # the wildcard excludes Authorization
    "Access-Control-Allow-Private-Network": "true",
    "Access-Control-Max-Age": "600",
}


class _ApiError(Exception):
    def __init__(self, status: int, message: str, code: str = "", param: str = "") -> None:
        super().__init__(message)
        kind = "rate_limit_error" if status == 429 else "invalid_request_error"
        self.status = status
        self.body = {
            "error": {
                "message": message,
                "type": "server_error" if status >= 500 else kind,
                "param": param or None,
                "code": code or None,
            }
        }


async def serve_api(
    inner: trio.SocketListener,
    model: LanguageModel,
    scheduler: Scheduler,
    *,
    name: str,
    api_key: str = "",
) -> None:
    """Serve until cancelled."""
    app = QuartTrio(__name__, static_folder=None)
    app.config.update(
        MAX_CONTENT_LENGTH=BODY_BYTES_MAX, BODY_TIMEOUT=REQUEST_S, RESPONSE_TIMEOUT=None
    )
    _guard(app, Access(token=api_key))
    if api_key:
        _allow_web_pages(app)
    _model_routes(app, model, name)
    for path, parse in (("/v1/completions", text_request), ("/v1/chat/completions", chat_request)):
        app.add_url_rule(
            path, path, partial(_complete, parse, model, scheduler, name), methods=["POST"]
        )

    async def with_cleanup(
        scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable
    ) -> None:
        async with AsyncExitStack() as cleanup:
            _CLEANUP.set(cleanup)
            await app(scope, receive, send)

    listener = BoundedListener(inner, connections_max=scheduler.capacity + CONNECTIONS_MAX)
    await serve_app(with_cleanup, listener)


def _guard(app: QuartTrio, access: Access) -> None:
    @app.before_request
    async def authorize() -> Response | None:
        asked = current_request()
        if not access.token:
            # Any web page can make a browser send requests to loopback.
            if access.refusal(asked):
                raise _ApiError(
                    403, "other host names and web pages require `murmura serve --api-key`"
                )
        elif request.method == "OPTIONS":  # a browser's preflight never has the key
            return Response(status=204)
        elif asked.path not in HEALTH and not access.accepts(asked.tokens):
            raise _ApiError(401, "the API key is missing or wrong", "invalid_api_key")
        return None

    @app.errorhandler(Exception)
    async def explain(error: Exception) -> tuple[dict[str, Any], int, dict[str, str]]:
        failure = _translated(error)
        return failure.body, failure.status, _HEADERS.get(failure.status, {})


def _allow_web_pages(app: QuartTrio) -> None:
    """Any origin is safe, because a page must know the key: no cookie stands in for it."""

    @app.after_request
    async def add_cors_headers(response: Response) -> Response:
        response.headers["Access-Control-Allow-Origin"] = "*"
        response.headers["Access-Control-Expose-Headers"] = "Retry-After"
        if request.method == "OPTIONS":
            response.headers.update(_PREFLIGHT)
        return response


def _model_routes(app: QuartTrio, model: LanguageModel, name: str) -> None:
    card = {
        "id": name,
        "object": "model",
        "created": int(unix_s()),
        "owned_by": "murmura",
        "max_model_len": model.context,
    }

    async def cards() -> dict[str, dict[str, Any]]:
        experts = await trio.to_thread.run_sync(model.experts.names) if model.experts else ()
        return {each: card | {"id": each} for each in (name, *experts)}

    @app.get("/healthz")
    async def health() -> dict[str, str]:
        return {"status": "ok"}

    @app.get("/v1/models")
    async def models() -> dict[str, Any]:
        return {"object": "list", "data": list((await cards()).values())}

    @app.get("/v1/models/<path:wanted>")
    async def one_model(wanted: str) -> dict[str, Any]:
        if wanted not in (known := await cards()):
            message = f"the only model here is {' or '.join(map(repr, known))}"
            raise _ApiError(404, message, "model_not_found", "model")
        return known[wanted]


async def _complete(
    parse: Callable[[dict[str, Any]], Request],
    model: LanguageModel,
    scheduler: Scheduler,
    name: str,
) -> Response | dict[str, Any]:
    parsed = await trio.to_thread.run_sync(parse, await _json_body())
    cleanup = _CLEANUP.get()
    cleanup.enter_context(CONNECTION.get().protected())
    turn = scheduler.run(partial(choices_of, parsed, model))
    reply = Reply(parsed, await cleanup.enter_async_context(turn), name)
    if not parsed.options.stream:
        return await reply.whole()
    chunks = await cleanup.enter_async_context(aclosing(reply.chunks()))
    return Response(
        _events(await anext(chunks), chunks),
        mimetype="text/event-stream",
        headers={"Cache-Control": "no-store", "X-Accel-Buffering": "no"},
    )


async def _json_body() -> dict[str, Any]:
    try:
        body = json.loads(await request.get_data())
    except (ValueError, RecursionError):
        body = None
    if not isinstance(body, dict):
        raise _ApiError(400, "the request body must be a JSON object")
    return body


async def _events(
    first: dict[str, Any], rest: AsyncGenerator[dict[str, Any]]
) -> AsyncGenerator[str]:
    yield f"data: {json.dumps(first)}\n\n"
    try:
        async for chunk in rest:
            yield f"data: {json.dumps(chunk)}\n\n"
    except Exception as error:  # noqa: BLE001 - the status is already sent, so report it in the stream
        yield f"data: {json.dumps(_translated(error).body)}\n\n"
    yield "data: [DONE]\n\n"


def _translated(error: Exception) -> _ApiError:
    match error:
        case _ApiError():
            return error
        case SchemaError():
            return _ApiError(400, str(error), param=error.path)
        case ContextError():
            return _ApiError(400, str(error).capitalize(), "context_length_exceeded")
        case RequestError():
            return _ApiError(400, str(error))
        case QueueFullError() | ControlError(code="busy"):
            return _ApiError(429, str(error), "queue_full")
        case RequestEntityTooLarge():
            return _ApiError(413, f"the request body exceeds {BODY_BYTES_MAX:,} bytes")
        case HTTPException():
            return _ApiError(error.code or 500, error.name)
        case NodeError():
            return _ApiError(503, error.reason, "model_unavailable")
    log.error("a request failed", exc_info=error)
    return _ApiError(500, "generation failed; see the server's log")
