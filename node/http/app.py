"""The HTTP routes. node.http.access decides which requests are allowed."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field
from importlib import resources
from typing import Any, Final

from quart import Response, request
from quart_trio import QuartTrio
from werkzeug.exceptions import HTTPException

from murmura.node.http.access import Access, Asked
from murmura.node.http.actions import add_actions
from murmura.node.http.farewell import Farewell
from murmura.node.http.metrics import Metrics
from murmura.node.http.redaction import redacted
from murmura.node.machine.control.server import Handler
from murmura.node.machine.host.hints import complete_hints
from murmura.node.stored.status_view.view import view_of
from murmura.protocols.status.node import NodeStatus, RunHistory

log = logging.getLogger(__name__)

Problem = Callable[[], str]
"""Returns why a probe fails, or an empty string."""
StatusSource = Callable[[], NodeStatus]
HistorySource = Callable[[], RunHistory]

_PAGE: Final = {
    "/": "page.html",
    "/page.css": "page.css",
    "/page.js": "page.js",
    "/charts.js": "charts.js",
    "/controls.js": "controls.js",
    "/uplot.css": "uplot/uPlot.min.css",
    "/uplot.js": "uplot/uPlot.iife.min.js",
}
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
}
_HEADERS: Final = {
    # No external or inline content, so markup injected through a name could do nothing.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src data:; "
    "connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",  # the first URL may hold the token
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Shown:
    """The node's data sources. Each is called on the event loop and reads from memory."""

    status: StatusSource
    history: HistorySource
    alive: Problem
    ready: Problem
    started: Problem
    farewell: Farewell = field(default_factory=Farewell)
    may_show_text: Callable[[], bool] = lambda: True
    """If not, even the holder of the token gets the redacted status."""


def build_app(shown: Shown, access: Access, *, cookie: str) -> QuartTrio:
    """Return the application.

    Args:
      cookie: the name of the token cookie. Browsers share cookies between ports of one host.
    """
    app = _guarded_app(access, cookie)

    def is_trusted() -> bool:
        return shown.may_show_text() and access.trusts(current_request(cookie))

    def present(report: NodeStatus) -> dict[str, Any]:
        if is_trusted():
            return _with_view(report)
        report = redacted(report)  # first, so that the view cannot reveal more
        return {**report, "view": asdict(view_of(report))}

    _for_machines(app, shown, is_trusted)
    _page_files(app, cookie)
    _page_data(app, present, shown.status, shown.history, shown.farewell)
    return app


def build_control_app(
    *,
    status: StatusSource,
    history: HistorySource,
    farewell: Farewell,
    commands: Mapping[str, Handler],
    secret: str,
) -> QuartTrio:
    """Return the control page. All but its static files need the secret as a Bearer token."""
    hint = "open the link that `murmura status --page` prints"
    app = _guarded_app(Access(token=secret, public=frozenset(_PAGE), token_hint=hint), cookie="")
    _page_files(app, cookie="")
    _page_data(app, lambda s: _with_view({**s, "has_controls": True}), status, history, farewell)
    add_actions(app, commands, status)
    return app


def _guarded_app(access: Access, cookie: str) -> QuartTrio:
    app = QuartTrio("murmura.node.http", static_folder=None)
    app.config["MAX_CONTENT_LENGTH"] = 0
    app.config["PROVIDE_AUTOMATIC_OPTIONS"] = False

    @app.before_request
    async def refuse() -> Response | None:
        refusal = access.refusal(current_request(cookie))
        if refusal is None:
            return None
        response = _text(refusal.reason, refusal.status)
        if refusal.status == 401:
            response.headers["WWW-Authenticate"] = 'Bearer realm="murmura"'
        return response

    @app.errorhandler(HTTPException)
    async def explain(error: HTTPException) -> Response:
        return _text(error.name, error.code or 500)

    @app.after_request
    async def harden(response: Response) -> Response:
        response.headers.update(_HEADERS)
        return response

    return app


def current_request(cookie: str = "") -> Asked:
    """Return what `Access` needs to know. Without a cookie name, only a Bearer token counts."""
    headers = request.headers
    scheme, _, bearer = headers.get("Authorization", "").partition(" ")
    tokens = (
        bearer.strip() if scheme.lower() == "bearer" else "",
        request.cookies.get(cookie, ""),
        request.args.get("token", ""),
    )
    return Asked(
        path=request.path,
        host=headers.get("Host", ""),
        origin=headers.get("Origin", ""),
        fetch_site=headers.get("Sec-Fetch-Site", ""),
        fetch_mode=headers.get("Sec-Fetch-Mode", ""),
        tokens=tuple(filter(None, tokens if cookie else tokens[:1])),
    )


def _for_machines(app: QuartTrio, shown: Shown, is_trusted: Callable[[], bool]) -> None:
    metrics = Metrics(shown.status)

    def health(problem: Problem) -> Callable[[], Any]:
        async def answer() -> Response:
            found = problem() if is_trusted() else problem().partition(":")[0]
            return _text(found or "ok", 503 if found else 200)

        return answer

    for path, problem in (
        ("/healthz", shown.alive),
        ("/readyz", shown.ready),
        ("/startupz", shown.started),
    ):
        app.add_url_rule(path, path, health(problem))

    @app.get("/metrics")
    async def scrape() -> Response:
        body, content_type = metrics.text(request.headers.get("Accept", ""))
        return Response(body, content_type=content_type)


def _page_files(app: QuartTrio, cookie: str) -> None:
    folder = resources.files("murmura.node.http") / "page"

    def static(name: str) -> Callable[[], Any]:
        body = (folder / name).read_bytes()

        async def answer() -> Response:
            return Response(body, content_type=_TYPES[name.rpartition(".")[2]])

        return answer

    for path, name in _PAGE.items():
        if path != "/":
            app.add_url_rule(path, path, static(name))
    page = static(_PAGE["/"])

    @app.get("/")
    async def front() -> Response:
        token = request.args.get("token")
        if token is None or not cookie:
            answer: Response = await page()
            return answer
        # Keep the token out of the address bar and history; the page continues with the cookie.
        response = Response(status=303, headers={"Location": "/"})
        response.set_cookie(cookie, token, httponly=True, samesite="Lax")
        return response


def _page_data(
    app: QuartTrio,
    present: Callable[[NodeStatus], dict[str, Any]],
    read_status: StatusSource,
    read_history: HistorySource,
    farewell: Farewell,
) -> None:
    @app.get("/api/status")
    async def status() -> Response:
        return _json(present(read_status()))

    @app.get("/api/end")
    async def end() -> Response:
        last = await farewell.take()
        return _json(last and {**present(last), "history": read_history()})

    @app.get("/api/history")
    async def history() -> Response:
        return _json(read_history())


def _with_view(report: NodeStatus) -> dict[str, Any]:
    """Add the view. Its commands name this node's state directory, as those in a terminal do."""
    view = asdict(view_of(report))
    activity = view["activity"]
    for key in ("idle_reason", "waiting_for"):
        activity[key] = complete_hints(activity[key])
    view["answers_advice"] = complete_hints(view["answers_advice"])
    for item in (*view["notices"], *view["result"], *view["findings"], *view["membership"]):
        if not item.get("is_quoted"):
            item["text"] = complete_hints(item["text"])
    return {**report, "view": view}


def _text(text: str, status: int) -> Response:
    return Response(f"{text}\n", status=status, content_type="text/plain; charset=utf-8")


def _json(data: Any) -> Response:
    # A diverged loss is NaN, which JSON lacks and browsers reject.
    body = json.dumps(_finite(data), separators=(",", ":"))
    return Response(body, content_type="application/json")


def _finite(data: Any) -> Any:
    if isinstance(data, float):
        return data if -1e300 < data < 1e300 else None
    if isinstance(data, dict):
        return {key: _finite(value) for key, value in data.items()}
    if isinstance(data, list | tuple):
        return [_finite(item) for item in data]
    return data
