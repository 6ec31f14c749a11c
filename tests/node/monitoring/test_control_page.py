"""Who may act through the control page, and what an action does to the node."""

import socket

import pytest
import trio

from murmura.node.daemon.handlers.commands import command_table
from murmura.node.daemon.handlers.settings import LiveSettings
from murmura.node.daemon.monitoring.control_page import serve_page
from murmura.node.daemon.monitoring.http_server import open_server
from murmura.node.errors import ConfigError
from murmura.node.machine.host.changing import store_changes
from murmura.node.machine.host.page_link import FILE, PageLink, stored_link
from testkit.node.nodes import RUN_TOML, make_startup, open_world
from tests.node.http.client import get

pytestmark = pytest.mark.trio


def test_only_the_page_with_its_secret_may_act(tmp_path):
    async def main():
        async with open_world(tmp_path) as world:
            node = await world.node("n", run=world.run_file(), private=True, http_listen="0")
            await world.nursery.start(serve_page, node, command_table(node))
            link = stored_link(tmp_path / "n")
            allowed = {"Authorization": f"Bearer {link.secret}", "method": "POST", "body": "{}"}

            async def act(name, port=link.port, **changed):
                return (await get(port, f"/api/actions/{name}", **allowed | changed)).status

            for name in ("pause", "invite"):
                assert await act(f"{name}?token={link.secret}", Authorization="") == 401
                assert await act(name, Authorization="Bearer wrong") == 401
                assert await act(name, Origin="http://127.0.0.1:1") == 403
                assert await act(name, Sec_Fetch_Site="cross-site") == 403
                assert await act(name, Host="rebound.example") == 421
                assert await act(name, method="GET") == 405
            assert (await get(link.port, "/api/status")).status == 401
            assert await act("export") == 404
            for body in ("", "[]", '{"for_s": []}', "[" * 5000):
                assert await act("pause", body=body) == 400
            assert await act("pause", body='{"for_s": -1}') == 422
            async with open_server(node) as read_only, trio.open_nursery() as nursery:
                await nursery.start(read_only.run)
                assert await act("pause", read_only.address.port, body="") == 404
                nursery.cancel_scope.cancel()
            assert not node.machine.pausing.status()["paused"]
            assert await act("invite") == await act("pause") == 200
            assert node.machine.pausing.status()["paused"]

    trio.run(main)


def test_the_secret_is_replaced_if_another_program_has_its_port(tmp_path):
    async def main():
        async with open_world(tmp_path) as world:
            node = await world.node("n", run=world.run_file())
            with socket.create_server(("127.0.0.1", 0)) as other:
                old = PageLink(other.getsockname()[1], "s" * 32)
                (tmp_path / "n" / FILE).write_text(old.url)
                await world.nursery.start(serve_page, node, {})
            new = stored_link(tmp_path / "n")
            assert new.secret != old.secret
            assert (await get(new.port, "/")).status == 200

    trio.run(main)


def test_limits_reach_the_running_node(tmp_path):
    async def main():
        async with open_world(tmp_path) as world:
            run = world.run_file(RUN_TOML + "[model]\nwidth = 2048\n")
            node = await world.node("n", run=run)
            startup = make_startup(tmp_path / "n", run=run)
            settings = LiveSettings(node, startup.effective, None)
            configure = settings.commands()["configure"]
            store_changes(startup.effective, {"download_mbit_s": 8.0})
            settings.catch_up()
            assert node.machine.rates.download_part(10**6) < 10**6
            assert node.transfers.hub.meter is not None
            with pytest.raises(ConfigError, match="needs at least"):
                await configure({"upload_mbit_s": "8", "memory_max_mb": "256"})
            assert node.machine.rates.upload_bytes_per_s is None
            await configure({"upload_mbit_s": "8"})
            assert node.machine.rates.upload_bytes_per_s == 10**6
            assert node.machine.lifecycle.takes_work
            assert (await configure({"threads": "3"}))["reloads"]
            assert node.machine.lifecycle.starts_again

    trio.run(main)


def test_a_follower_reconsiders_a_skipped_run_with_a_new_allowance(tmp_path):
    async def main():
        async with open_world(tmp_path) as world:
            node = await world.node("n", run=world.run_file())
            node.skip_reason = "the download exceeds the allowance"
            effective = make_startup(tmp_path / "n", run=world.run_file()).effective
            await LiveSettings(node, effective, None).commands()["configure"](
                {"traffic_gb_month": "9"}
            )
            assert node.machine.lifecycle.starts_again

    trio.run(main)
