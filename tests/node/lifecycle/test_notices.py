"""A cloud takes the machine away: against local servers that answer as they do, and against some that do not."""

from __future__ import annotations

import json
import socket
import threading
from datetime import UTC, datetime
from pathlib import Path

import pytest
import trio

from murmura.node.machine.host.config import load
from murmura.node.machine.lifecycle import notices
from murmura.node.machine.lifecycle.notices import Notices, cloud_of
from murmura.node.machine.lifecycle.state import NodeLifecycle
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.member.notices import Cloud, NoticeError, NoticePoll
from testkit.fakes.metadata import MetadataServer, served
from testkit.patience import PATIENCE_S


@pytest.fixture(autouse=True)
def quickly(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notices, "ASK_EVERY_S", 0.02)
    monkeypatch.setattr(notices, "ASK_S", 0.5)


def lifecycle() -> NodeLifecycle:
    found = NodeLifecycle(isolated_after_s=30.0, first=True, drain_s=20.0)
    found.started()
    return found


async def asked(service: Notices, times: int) -> None:
    with trio.fail_after(PATIENCE_S):
        while service.status()["asked"] < times:  # noqa: ASYNC110  a count, not an event
            await trio.sleep(0.01)


@pytest.mark.parametrize(
    ("cloud", "says"),
    [
        ("aws", "terminate at 2026-11-28T08:00:00Z"),
        ("gcp", "preempted"),
        ("azure", "Preempt not before Sat, 28 Nov 2026 08:00:00 GMT"),
    ],
)
def test_a_notice_drains_the_node_and_nothing_else_does(cloud: Cloud, says: str) -> None:
    async def main() -> None:
        server = MetadataServer()
        with served(server.answer) as address:
            node = lifecycle()
            service = Notices(cloud, node, address=address)
            async with trio.open_nursery() as nursery:
                await nursery.start(service.run)
                await asked(service, 4)
                assert service.status()["problem"] is None
                assert node.takes_work
                server.gone = True
                with trio.fail_after(PATIENCE_S):
                    await node.drain_asked.wait()
                nursery.cancel_scope.cancel()
        assert node.snapshot.state is LifecycleState.DRAINING
        assert node.snapshot.reason == f"notice of {cloud}: {says}"

    trio.run(main)


@pytest.mark.parametrize("cloud", ["aws", "gcp", "azure"])
@pytest.mark.parametrize(
    ("status", "body", "says"),
    [
        (500, "TRUE", "status 500"),
        (302, "http://127.0.0.1:9/elsewhere", "status 302"),
        (200, "x" * 70_000, "response is too large"),
        (200, "\x00", "answered with n"),
        (200, "[" * 9_000, "answered with n"),
    ],
)
def test_what_is_no_answer_is_said_and_drains_nothing(
    cloud: Cloud, status: int, body: str, says: str
) -> None:
    async def main() -> None:
        seen: list[str] = []

        def answer(method: str, path: str, headers: dict[str, str]) -> tuple[int, str]:
            seen.append(path)
            return status, body

        with served(answer) as address:
            node = lifecycle()
            service = Notices(cloud, node, address=address)
            async with trio.open_nursery() as nursery:
                await nursery.start(service.run)
                await asked(service, 3)
                nursery.cancel_scope.cancel()
        assert says in service.status()["problem"]
        assert node.takes_work
        assert "/elsewhere" not in seen

    trio.run(main)


def test_a_server_that_hangs_costs_one_thread_and_no_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        monkeypatch.setattr(notices, "ASK_S", 0.1)
        released = threading.Event()
        seen: list[str] = []

        def answer(method: str, path: str, headers: dict[str, str]) -> tuple[int, str]:
            seen.append(path)
            released.wait(PATIENCE_S)
            return 200, "FALSE"

        with served(answer) as address:
            service = Notices("gcp", lifecycle(), address=address)
            async with trio.open_nursery() as nursery:
                await nursery.start(service.run)
                await asked(service, 3)
                assert "does not answer" in service.status()["problem"]
                assert len(seen) <= 3
                nursery.cancel_scope.cancel()
            released.set()

    trio.run(main)


def test_a_machine_in_no_cloud_is_not_asked_about(tmp_path: Path) -> None:
    config = load(environ={"HOME": "/"}).config
    assert cloud_of(config, tmp_path) is None
    (tmp_path / "sys_vendor").write_text("Amazon EC2\n")
    assert cloud_of(config, tmp_path) == "aws"
    assert cloud_of(load({"notices": "off"}, environ={"HOME": "/"}).config, tmp_path) is None
    assert cloud_of(load({"notices": "gcp"}, environ={"HOME": "/"}).config, tmp_path) == "gcp"


@pytest.mark.parametrize("body", [b'{"action": []}', b'{"action": {}}'])
def test_an_action_that_is_no_word_is_no_answer(body: bytes) -> None:
    poll = NoticePoll("aws")
    poll.answered_untrusted(200, b"token")
    with pytest.raises(NoticeError):
        poll.answered_untrusted(200, body)


def test_an_event_whose_type_is_no_word_is_passed_over() -> None:
    poll = NoticePoll("azure")
    poll.answered_untrusted(200, b"vm")
    events = b'{"Events": [{"EventType": {}}, {"EventType": "Preempt", "Resources": ["vm"]}]}'
    assert poll.answered_untrusted(200, events) == "Preempt not before an unspecified time"


@pytest.mark.parametrize(
    ("cloud", "at", "left_s"),
    [
        ("aws", "2026-11-28T08:01:30Z", 90.0),
        ("aws", "2026-11-28T09:00:00Z", 120.0),  # our clock is wrong, or theirs
        ("aws", "2026-11-28T07:59:00Z", 120.0),
        ("aws", "soon", 120.0),
        ("gcp", "", 30.0),
        ("azure", "", 30.0),
    ],
)
def test_a_notice_leaves_what_the_cloud_promises_and_no_more(
    cloud: Cloud, at: str, left_s: float
) -> None:
    poll = NoticePoll(cloud)
    if cloud == "aws":
        poll.answered_untrusted(200, b"token")
        poll.answered_untrusted(200, json.dumps({"action": "stop", "time": at}).encode())
    assert poll.seconds_left(datetime(2026, 11, 28, 8, tzinfo=UTC).timestamp()) == left_s


def test_the_drain_takes_the_time_that_the_machine_has() -> None:
    async def main() -> None:
        server = MetadataServer()
        server.gone = True
        with served(server.answer) as address:
            node = lifecycle()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(Notices("gcp", node, address=address).run)
                with trio.fail_after(PATIENCE_S):
                    await node.drain_asked.wait()
                nursery.cancel_scope.cancel()
        assert 20.0 < node.drain_s < 30.0

    trio.run(main)


def test_a_cloud_that_was_guessed_and_is_out_of_reach_is_left_alone(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        monkeypatch.setattr(notices, "VAIN_MAX", 3)
        with socket.create_server(("127.0.0.1", 0)) as closed:
            address = f"http://127.0.0.1:{closed.getsockname()[1]}"
        service = Notices("gcp", lifecycle(), address=address, guessed=True)
        async with trio.open_nursery() as nursery:
            await nursery.start(service.run)
            await asked(service, 3)
            await trio.sleep(0.2)  # ten times as long as between two questions
            assert service.status()["asked"] == 3
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert sum("is unreachable" in record.message for record in caplog.records) == 1


def test_older_machines_of_aws_are_known_by_their_firmware(tmp_path: Path) -> None:
    config = load(environ={"HOME": "/"}).config
    (tmp_path / "sys_vendor").write_text("Xen\n")
    assert cloud_of(config, tmp_path) is None
    (tmp_path / "bios_version").write_text("4.11.amazon\n")
    assert cloud_of(config, tmp_path) == "aws"
