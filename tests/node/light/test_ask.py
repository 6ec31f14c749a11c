"""Asking a real node through a short-lived p2pd: the same answers and the same reasons as through py-libp2p."""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import TypeVar

import pytest
import trio

from murmura.node.errors import ConfigError, UnavailableError
from murmura.node.machine.light import ask
from murmura.node.machine.light.ask import Asker, status_of
from murmura.node.machine.light.by_p2pd import Questions
from murmura.node.machine.light.question import read_target
from murmura.node.machine.light.short_p2pd import ShortP2pd
from murmura.node.machine.p2pd.binary import find_p2pd
from murmura.protocols.network.invite import Invite
from murmura.swarm.runtime.calls import Service
from testkit.fakes.signer import SeededSigner
from testkit.patience import PATIENCE_S
from tests.node.light.askable import (
    RUN,
    RUN_KEY,
    STATUS,
    accept,
    answer,
    host,
    only_with_key,
    refuse,
)

pytestmark = pytest.mark.process

SOMEBODY = SeededSigner(9).peer_id
T = TypeVar("T")


async def away(function: Callable[..., T], *arguments: object, **options: object) -> T:
    """Ask as a program does that has no event loop, while the node's runs."""
    return await trio.to_thread.run_sync(partial(function, *arguments, **options))


async def refusal(address: str) -> str:
    with pytest.raises(UnavailableError) as caught:
        await away(status_of, address)
    assert caught.value.hint == "is the address right, and the node up?"
    said, _, reason = caught.value.reason.partition(f"no status from {address}: ")
    assert not said
    return reason


def test_it_returns_the_public_status_and_leaves_nothing_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(temporary))

    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with host(tmp_path) as node:
                await Service(node, "status", answer=answer, accept=accept).start()
                report = await away(status_of, node.addresses()[0])
        assert abs(report.pop("clock_skew_seconds")) < 1.0
        assert report == STATUS
        assert not list(temporary.iterdir())

    trio.run(main)


@pytest.mark.guard
def test_with_an_invite_it_proves_the_key_of_a_private_run(tmp_path: Path) -> None:
    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with host(tmp_path) as node:
                private = partial(only_with_key, server=node.peer_id)
                await Service(node, "status", answer=answer, accept=private).start()
                address = node.addresses()[0]
                invite = Invite(run=RUN, run_key=RUN_KEY).to_text()
                assert (await away(status_of, address, invite=invite))["run_name"] == "demo"
                assert "it refuses (wrong-run)" in await refusal(address)
                with pytest.raises(ConfigError, match="--join: "):
                    await away(status_of, address, invite=invite[:-3])

    trio.run(main)


def test_it_says_which_step_failed(tmp_path: Path) -> None:
    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with host(tmp_path) as node:
                address = node.addresses()[0]
                stranger = address.replace(str(node.peer_id), str(SOMEBODY))
                assert (
                    await refusal(stranger)
                    == "another peer answers there: its ID does not match the address"
                )
                assert await refusal(address) == "it responds, but does not serve a Murmura status"
                await Service(node, "status", answer=answer, accept=refuse).start()
                said = await refusal(address)
                assert said == "it refuses (busy): too many\\n\\x1b[31mstrangers"
            port = address.split("/")[4]
            assert await refusal(address) == f"no response from 127.0.0.1 port {port}"

    trio.run(main)


async def babble(stream: trio.SocketStream) -> None:
    await stream.send_all(b"\x10HTTP/1.1 400 Bad Request\r\n\r\n")


def test_what_is_no_libp2p_node_or_says_nothing_is_named_as_such() -> None:
    async def main() -> None:
        with trio.fail_after(PATIENCE_S), socket.create_server(("127.0.0.1", 0)) as silent:
            async with trio.open_nursery() as nursery:
                listeners = await nursery.start(trio.serve_tcp, babble, 0)
                port = listeners[0].socket.getsockname()[1]
                said = await refusal(f"/ip4/127.0.0.1/tcp/{port}/p2p/{SOMEBODY}")
                assert said == "the remote end is not a libp2p node with Noise and Yamux"
                target = read_target(f"/ip4/127.0.0.1/tcp/{silent.getsockname()[1]}/p2p/{SOMEBODY}")

                def ask_shortly() -> None:
                    p2pd = ShortP2pd(find_p2pd())
                    try:
                        with closing(Questions(p2pd)) as questions:
                            questions.ask(target, None, deadline_s=0.5)
                    finally:
                        p2pd.stop()

                with pytest.raises(UnavailableError, match=r"no answer within 0\.5 s"):
                    await away(ask_shortly)
                nursery.cancel_scope.cancel()

    trio.run(main)


@pytest.mark.parametrize(
    "address", ["localhost:4001", f"/ip4/127.0.0.1/udp/1/quic-v1/p2p/{SOMEBODY}"]
)
def test_an_address_it_cannot_dial_is_refused_with_an_example(address: str) -> None:
    with pytest.raises(ConfigError, match=r"/ip4/203\.0\.113\.7/tcp/4001/p2p/"):
        status_of(address)
    with pytest.raises(ConfigError), Asker([address]) as asker:
        asker.round()


def test_an_address_that_no_machine_can_have_is_answered_by_nobody() -> None:
    with pytest.raises(UnavailableError, match=r"no response from 999\.0\.0\.1 port 1"):
        status_of(f"/ip4/999.0.0.1/tcp/1/p2p/{SOMEBODY}")


def test_a_node_that_was_away_is_seen_as_soon_as_it_is_back(tmp_path: Path) -> None:
    """p2pd itself would wait for seconds, and for minutes after some failures."""

    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with host(tmp_path) as node:
                await Service(node, "status", answer=answer, accept=accept).start()
                address = node.addresses()[0]
                port = address.split("/")[4]
                gone = f"/ip4/127.0.0.1/tcp/{port}/p2p/{SOMEBODY}"
                with Asker([address, gone]) as asker:
                    up, other = await away(asker.round)
                    assert up["address"] == address
                    assert (up["status"]["step"], up["problem"]) == (41, None)
                    assert (other["status"], other["problem"]) == (
                        None,
                        "another peer answers there: its ID does not match the address",
                    )
            with Asker([address]) as asker:
                for _ in range(2):
                    (row,) = await away(asker.round)
                    assert row["problem"] == f"no response from 127.0.0.1 port {port}"
                async with host(tmp_path, listen=f"/ip4/127.0.0.1/tcp/{port}") as node:
                    await Service(node, "status", answer=answer, accept=accept).start()
                    (row,) = await away(asker.round)
                    assert row["status"]["state"] == "serving"

    trio.run(main)


def test_a_temporary_folder_with_a_long_path_does_not_keep_it_from_asking(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    long = tmp_path / ("long" * 30)
    long.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(long))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # taken, and nobody listens
        address = f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}/p2p/{SOMEBODY}"
        with pytest.raises(UnavailableError, match="no response from"):
            status_of(address)


def test_where_neither_p2pd_nor_libp2p_is_the_extra_is_named(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(ask, "_has_p2pd", lambda: False)
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"murmura\[light\]"):
        status_of(f"/ip4/127.0.0.1/tcp/1/p2p/{SOMEBODY}")


def test_p2pd_ends_with_who_asked_however_that_ended() -> None:
    """The lasting connection is all that ties them: here it closes without anybody ending p2pd."""
    p2pd = ShortP2pd(find_p2pd())
    try:
        questions = Questions(p2pd)
        questions.close()
        assert p2pd.wait(PATIENCE_S) is not None
    finally:
        p2pd.stop()
    assert not os.path.exists(p2pd.control_path)
