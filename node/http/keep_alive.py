"""Tell a client when it cannot reuse its connection.

hypercorn closes a connection whose response was complete before its request, as after a refusal by
the headers alone. It does not announce that, so the client's next request would be lost.
"""

from __future__ import annotations

from hypercorn.typing import (
    ASGIFramework,
    ASGIReceiveCallable,
    ASGIReceiveEvent,
    ASGISendCallable,
    ASGISendEvent,
    Scope,
)


def announcing_closure(app: ASGIFramework) -> ASGIFramework:
    """Add `Connection: close` to each response that begins before the end of the request's body."""

    async def wrapped(scope: Scope, receive: ASGIReceiveCallable, send: ASGISendCallable) -> None:
        is_body_pending = _has_http1_body(scope)

        async def receiving() -> ASGIReceiveEvent:
            nonlocal is_body_pending
            event = await receive()
            if event["type"] == "http.request" and not event["more_body"]:
                is_body_pending = False
            return event

        async def sending(event: ASGISendEvent) -> None:
            if event["type"] == "http.response.start" and is_body_pending:
                event = {**event, "headers": [*event["headers"], (b"connection", b"close")]}
            await send(event)

        await app(scope, receiving, sending)

    return wrapped


def _has_http1_body(scope: Scope) -> bool:
    if scope["type"] != "http" or scope["http_version"] != "1.1":
        return False
    headers = dict(scope["headers"])
    return b"transfer-encoding" in headers or headers.get(b"content-length", b"0") != b"0"
