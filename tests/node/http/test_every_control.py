"""A real browser and server, with a fake node that contacts no STUN server or router."""

import socket
from functools import partial

import pytest
import trio

from murmura.node.errors import NodeError
from murmura.node.http import actions, server
from murmura.node.http.app import build_control_app
from murmura.node.http.farewell import Farewell
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.public_address import consent_text
from testkit.patience import PATIENCE_S
from tests.node.cli.samples import SLOW_PEER, paused_status, serving_status
from tests.node.http.browsing import expect_text, press
from tests.node.http.serving import serving

pytestmark = pytest.mark.process

CONTROLS = "a, button, input, select, textarea, summary, [tabindex], [role=button], .u-over"
RECORD_CLICKS = """controls => addEventListener(
    "pointerdown", ({ target }) => target.closest(controls)?.setAttribute("data-clicked", ""))"""

CHECKBOXES = {"schedule_on_battery": False, "keep_awake": False}


class FakeNode:
    def __init__(self):
        self.status = serving_status()
        self.steps = 100
        self.reach = "local"
        self.settings = dict(CHECKBOXES)
        self.calls = []
        self.app = build_control_app(
            status=lambda: self.status,
            history=self._history,
            farewell=Farewell(),
            commands={name: partial(self._answer, name) for name in actions._ACTIONS},
            secret="secret",
        )

    def _history(self):
        steps = list(range(self.steps + 1))
        return {
            "step": steps,
            "loss": [0.00455 + 3 * 0.9**step for step in steps],
            "samples_per_second": [12_000 + 300 * (step % 7) for step in steps],
            "validation": [[step, 0.02 + 3 * 0.92**step] for step in steps[::20]],
            "marks": [{"kind": "join", "step": 60, "text": "attic joined"}],
        }

    async def _answer(self, name, params):
        if name == "invite":
            return {
                "join_command": f"murmura join {self.reach}",
                "addresses": [],
                "own_addresses": [],
                "secret": True,
                "reach": self.reach,
                "internet": self.settings.get("internet") == "true",
                "internet_consent": consent_text(NodeConfig()),
            }
        if name != "settings":
            self.calls.append((name, params))
        if name == "connect":
            if params["code"] != "right":
                raise NodeError("invalid reply code", "copy the whole code")
            await trio.sleep(server.REQUEST_S + 0.5)
            return {"peer_id": SLOW_PEER, "name": "attic"}
        if name == "configure":
            self.settings |= params
        elif name == "pause":
            self.status = paused_status(is_manual=True, outside_hours=True, hours_waived=False)
        elif name != "settings":
            self.status = serving_status()
        return {"settings": self.settings, "warnings": []}


@pytest.fixture
def node(monkeypatch):
    for module in (server, actions):
        monkeypatch.setattr(module, "REQUEST_S", 2)
    return FakeNode()


def pause_and_resume(page, node):
    for button in ("Pause", "Resume", "Pause for 2 hours", "Train now"):
        press(page, button)
    expect_text(page, "#state", "training")
    assert node.calls == [
        ("pause", {}),
        ("resume", {}),
        ("pause", {"for_s": 7200}),
        ("train_now", {}),
    ]


def change_settings(page, node):
    page.click("#limits summary")
    page.fill("[name=threads]", "9")
    press(page, "Discard changes")
    expected = {}
    for field in page.locator("#settings input").all():
        field.click()
        page.keyboard.type("3")
        expected[field.get_attribute("name")] = "true" if field.get_attribute("type") else "3"
    press(page, "Save")
    expect_text(page, "#saved", "Saved.")
    assert node.settings == expected


def invite(page, node):
    page.click("#inviting summary")
    expect_text(page, "#question", consent_text(NodeConfig()))
    assert "internet" not in node.settings
    press(page, "Yes")
    expect_text(page, "#reach", "murmura help connecting")
    press(page, "Copy")
    expect_text(page, "#copied", "Copied.")
    assert page.evaluate("navigator.clipboard.readText()") == "murmura join local"
    node.reach = "with a reply"
    expect_text(page, "#copied", "Copy it again")
    assert page.inner_text("#invite") == "murmura join with a reply"
    page.click("#code")
    page.fill("#code", "wrong")
    press(page, "Connect")
    expect_text(page, "#connected.bad", "Invalid reply code; copy the whole code")
    page.fill("#code", " right ")
    assert page.locator("#controls .bad").count() == 0
    press(page, "Connect")
    expect_text(page, "#connected", "Connected to attic.")
    assert node.calls.count(("connect", {"code": "right"})) == 1
    press(page, "No")
    expect_text(page, "[aria-pressed=true]", "No")


def drag(page, plot, shares):
    plot.scroll_into_view_if_needed()
    box = plot.bounding_box()
    start, end = ({"x": box["x"] + share * box["width"], "y": box["y"] + 40} for share in shares)
    if page.evaluate("navigator.maxTouchPoints"):
        screen = page.context.new_cdp_session(page)
        for kind, points in (("touchStart", [start]), ("touchMove", [end]), ("touchEnd", [])):
            screen.send("Input.dispatchTouchEvent", {"type": kind, "touchPoints": points})
    else:
        page.mouse.move(**start)
        page.mouse.down()
        page.mouse.move(**end)
        page.mouse.up()


def zoom(page, node, chart):
    def expect_steps(first, last):
        page.wait_for_selector(f'#{chart} [role=img][aria-label$="steps {first} to {last}"]')

    node.steps = 100
    page.evaluate("turn(0)")
    expect_steps(0, 100)
    page.click(f"#{chart}-zoom")
    expect_steps(50, 100)
    node.steps = 150
    page.evaluate("turn(0)")
    expect_steps(50, 150)
    drag(page, page.locator(f"#{chart} .u-over"), (0.095, 0.305))
    expect_steps(60, 80)
    node.steps = 120
    page.evaluate("turn(0)")
    expect_steps(60, 80)
    expect_text(page, f"#{chart} + .zoom", "Later steps are hidden")
    page.click(f"#{chart}-reset")
    expect_steps(0, 120)


@pytest.mark.parametrize("width", [1280, 390])
def test_every_control_is_clicked_and_works(opened, node, width):
    clipboard = ["clipboard-read", "clipboard-write"]
    with serving(node.app) as port:
        link = f"http://127.0.0.1:{port}/#secret"
        page = opened(link, width, has_touch=width < 1280, permissions=clipboard)
        page.evaluate(RECORD_CLICKS, CONTROLS)
        pause_and_resume(page, node)
        change_settings(page, node)
        invite(page, node)
        zoom(page, node, "loss")
        zoom(page, node, "rate")
        page.click("#internals summary")
        missed = page.locator(f":is({CONTROLS}):not([data-clicked])")
        assert missed.evaluate_all("all => all.map(control => control.outerHTML)") == []
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        assert [error for error in page.errors if "status of 422" not in error] == []


def test_actions_wait_for_a_restart_and_the_last_click_wins(opened, node):
    with serving(node.app) as port:
        page = opened(f"http://127.0.0.1:{port}/#secret")
        page.click("#limits summary")
        page.fill("[name=threads]", "2")
        node.status["life"]["state"] = "draining"
        press(page, "Save")
        expect_text(page, "#saved", "Waiting for the node")
    press(page, "Pause")
    press(page, "Pause for 2 hours")
    expect_text(page, "#acted", "Waiting for the node")
    page.fill("[name=upload_mbit_s]", "7")
    restarted = FakeNode()
    with serving(restarted.app, port):
        expect_text(page, "#saved", "Saved.")
        expect_text(page, "#state", "paused")
        assert page.locator("#controls :is(.bad, .waiting)").count() == 0
        assert page.input_value("[name=upload_mbit_s]") == "7"
    assert node.settings == CHECKBOXES
    assert sorted(restarted.calls) == [("configure", {"threads": "2"}), ("pause", {"for_s": 7200})]


def test_the_error_about_a_stopped_node_ends_when_it_returns(opened, node):
    with serving(node.app) as port:
        page = opened(f"http://127.0.0.1:{port}/#secret")
        expect_text(page, "#state", "training")
    page.clock.install()
    press(page, "Pause")
    page.clock.fast_forward("03:00")
    expect_text(page, "#acted.bad", "not responding")
    with serving(FakeNode().app, port):
        page.clock.fast_forward("00:15")
        expect_text(page, "#acted:not(.bad)", "The node is back")


@pytest.mark.parametrize(
    "rest", [b"", b"Authorization: Bearer secret\r\nContent-Length: 9\r\n\r\n{"]
)
def test_an_unfinished_request_is_disconnected(node, rest):
    with (
        serving(node.app) as port,
        socket.create_connection(("127.0.0.1", port), PATIENCE_S) as client,
    ):
        client.sendall(b"POST /api/actions/pause HTTP/1.1\r\nHost: localhost\r\n" + rest)
        while client.recv(4096):
            pass
    assert node.calls == []
