"""An owner behind a router invites through the page. Every server is inside the namespaces."""

import re
import sys

import pytest

from murmura.node.machine.control.local import MURMURA
from murmura.node.machine.public_address import DEFAULT_STUN
from testkit.node.processes import Daemon, daemons, write_run_file
from testkit.patience import until
from testkit.processes import homes_stun
from testkit.processes.homes import PUBLIC, missing, open_homes
from tests.node.http.browsing import control_page, expect_text, press

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(bool(missing()), reason=f"homes behind routers: {missing()}"),
]

FLAGS = ("--listen", "/ip4/0.0.0.0/tcp/0", "--no-host", "--no-train")


@pytest.fixture(scope="module")
def homes():
    with open_homes("cone", "cone") as homes:
        homes.start("other", sys.executable, "-I", "-S", homes_stun.__file__, PUBLIC["other"])
        yield homes


@pytest.fixture(scope="module")
def chromium(chromium, homes, tmp_path_factory):
    """The browser runs in the owner's home."""
    script = tmp_path_factory.mktemp("b") / "chromium"
    script.write_text(f'#!/bin/sh\nexec nsenter --net={homes.namespace("left")} {chromium} "$@"\n')
    script.chmod(0o700)
    return script


def test_yes_and_a_reply_code_connect_two_homes(opened, homes, tmp_path_factory):
    folder = tmp_path_factory.mktemp("h")
    (hosts := folder / "hosts").write_text(f"{PUBLIC['other']} {DEFAULT_STUN}\n")
    with_hosts = ("unshare", "--mount", "sh", "-c", f'mount --bind {hosts} /etc/hosts && exec "$@"')

    def start(home, *flags):
        command = ("nsenter", f"--net={homes.namespace(home)}", *with_hosts, "sh", *MURMURA)
        started.append(node := Daemon(folder / home, *flags, *FLAGS, command=command))
        node.wait_ready()
        return node

    with daemons() as started:
        owner = start("left", "--run", str(write_run_file(folder)), "--private", "--page")
        page = control_page(opened, owner, permissions=["clipboard-read", "clipboard-write"])
        page.click("#inviting summary")
        expect_text(page, "#reach", "in this network")
        press(page, "Copy")
        press(page, "Yes")
        expect_text(page, "#reach", "it prints a reply code")
        expect_text(page, "#copied", "Copy it again")

        invite = page.inner_text("#invite").split()[-1]
        guest = start("right", "--join", invite, "--internet", "--name", "attic")
        printed = until(lambda: re.search(r"reply code: (murmura connect \S+)", guest.tail(99)))
        assert guest.ask("status")["network"]["peers"] == 0
        page.fill("#code", printed[1])
        press(page, "Connect")
        expect_text(page, "#connected:not(.bad)", "Connected to")
        expect_text(page, "#members", "attic")
