"""Two closed networks meet by a reply code or a relay. Every server is inside the namespaces."""

import dataclasses
import re
import shutil
import subprocess
import sys
import time
from contextlib import ExitStack

import pytest

from murmura.node.machine.control.local import MURMURA
from murmura.protocols.network.relay_access import token_from_text
from testkit.node.processes import Daemon, daemons, environment
from testkit.patience import until
from testkit.processes import homes_stun
from testkit.processes.homes import PORT, PUBLIC, ROUTERS, missing, open_homes
from testkit.processes.swarm import write_run_file

pytestmark = [
    pytest.mark.process,
    pytest.mark.skipif(bool(missing()), reason=f"homes behind routers: {missing()}"),
]
needs_miniupnpd = pytest.mark.skipif(not shutil.which("miniupnpd"), reason="needs miniupnpd")
STUN = ("--stun", PUBLIC["other"])
LISTEN = ("--listen", "/ip4/0.0.0.0/tcp/0", "--listen", "/ip6/::/tcp/0")


class Internet:
    def __init__(self, folder, homes, started):
        self.folder = folder
        self.homes = homes
        self.run = ("--run", str(write_run_file(folder, replicas=1)), "--private")
        self._started = started
        homes.start("other", sys.executable, "-I", "-S", homes_stun.__file__, PUBLIC["other"])

    def helper(self, home, *flags, variables=()):
        """Start a node that loads no model."""
        return self._start(home, home, ("--no-host", "--no-train", *flags), variables)

    def trainer(self, home, *flags):
        flags = ("--data", str(self.folder / "text"), "--threads", "1", *flags)
        return self._start(f"n{len(self._started)}", home, flags)

    def relay(self):
        """Start one, and return its token."""
        variables = map("=".join, environment(self.folder).items())
        self.homes.start(
            "public", "env", "-i", *variables, *MURMURA, "relay", "--state-dir", str(self.folder)
        )
        token = self.folder / "relay/token"
        until(token.exists)
        return token.read_text()

    def _start(self, name, home, flags, variables=()):
        enter = ("env", *variables, "nsenter", f"--net={self.homes.namespace(home)}", *MURMURA)
        node = Daemon(self.folder / name, *LISTEN, *flags, command=enter)
        self._started.append(node)
        node.wait_ready()
        return node


@pytest.fixture
def build(tmp_path_factory):
    with ExitStack() as stack:
        yield lambda *routers: Internet(
            tmp_path_factory.mktemp("c"),
            stack.enter_context(open_homes(*routers)),
            stack.enter_context(daemons()),
        )


def join(inviter):
    return "--join", inviter.ask("invite")["invite"]


def code_of(joiner):
    return until(lambda: re.search(r"murmura connect (\S+)", joiner.log.read_text()))[1]


def members_known(node):
    return node.ask("status")["services"].get("joining", {}).get("members_known")


def wait_joined(node):
    until(lambda: members_known(node) == 2)


def connect(inviter, joiner):
    code = code_of(joiner)
    assert not joiner.ask("peers")["peers"]
    done = inviter.command("connect", code)
    assert done.returncode == 0, done.stderr
    wait_joined(joiner)


@pytest.mark.parametrize("delay_s", [0, pytest.param(300, marks=pytest.mark.soak)])
def test_a_code_connects_two_cone_routers_and_survives_a_restart(build, delay_s):
    internet = build("cone", "cone")
    inviter = internet.helper("left", *internet.run, *STUN)
    joiner = internet.helper("right", *join(inviter), *STUN)
    code_of(joiner)
    time.sleep(delay_s)
    connect(inviter, joiner)
    assert joiner.stop() == 0
    wait_joined(internet.helper("right"))


@needs_miniupnpd
@pytest.mark.parametrize("protocol", ["upnp", "natpmp"])
def test_an_invite_with_a_mapped_port_survives_a_restart(build, protocol):
    internet = build("symmetric", "symmetric")
    internet.homes.serve_port_mapping("left", internet.folder, protocol)
    inviter = internet.helper("left", *internet.run, "--port-map")
    until(lambda: inviter.ask("invite")["reach"] == "anywhere")
    invite = join(inviter)
    assert len(internet.homes.mapped_ports("left")) == 1
    assert inviter.stop() == 0
    assert internet.homes.mapped_ports("left") == []
    internet.helper("left", *internet.run, "--port-map")
    wait_joined(internet.helper("right", *invite))


@needs_miniupnpd
def test_a_router_that_refuses_a_port_leads_to_a_reply_code(build):
    internet = build("cone", "cone")
    internet.homes.serve_port_mapping("left", internet.folder, "upnp", grants=False)
    inviter = internet.helper("left", *internet.run, "--port-map", *STUN)
    assert inviter.ask("invite")["reach"] == "with a reply"
    until(lambda: re.search("UPnP (refuses a|has no free) port", inviter.log.read_text()))


def test_a_code_connects_two_ipv6_firewalls(build):
    internet = build("symmetric", "symmetric")
    internet.homes.add_ipv6("left", "right")
    inviter = internet.helper("left", *internet.run)
    assert "Routers usually block" in inviter.command("invite").stderr
    connect(inviter, internet.helper("right", *join(inviter)))


def test_a_code_connects_to_a_rented_container_that_alone_is_reachable(build):
    internet = build("symmetric", "forwarding")
    inviter = internet.helper("left", *internet.run)
    pod = (f"RUNPOD_PUBLIC_IP={ROUTERS['right']}", f"RUNPOD_TCP_PORT_4001={PORT}")
    connect(inviter, internet.helper("right", *join(inviter), variables=pod))


def test_two_symmetric_routers_are_advised_to_use_a_relay(build):
    internet = build("symmetric", "symmetric")
    inviter = internet.helper("left", *internet.run, "--public-ip", ROUTERS["left"])
    joiner = internet.helper("right", *join(inviter), *STUN)
    done = inviter.command("connect", code_of(joiner))
    assert done.returncode == 1
    assert "no direct connection: start `murmura relay`" in done.stderr
    assert "start `murmura relay`" in joiner.log.read_text()


def test_two_runs_train_through_one_relay_without_udp(build):
    internet = build("cone", "cone")
    for home in ("left", "right"):
        internet.homes.drop_udp(home)
    token = internet.relay()
    # Each has its own key, and needs both of its members for a step.
    owners = [internet.trainer("left", *internet.run, "--relay-token", token) for _ in range(2)]
    joiners = [internet.trainer("right", *join(owner)) for owner in owners]
    for owner, joiner in zip(owners, joiners, strict=True):
        joiner.wait_until(
            lambda status: (status["services"].get("pipeline", {}).get("step") or 0) > 3
        )
        (peer,) = until(lambda joiner=joiner: joiner.ask("peers")["peers"])
        assert peer["peer_id"] == owner.ask("id")["peer_id"]
        assert token.strip() not in owner.log.read_text()


def test_a_wrong_token_is_refused(build):
    internet = build("cone")
    wrong = dataclasses.replace(token_from_text(internet.relay()), secret=bytes(32))
    node = internet.helper("left", *internet.run, "--relay-token", wrong.to_text())
    until(lambda: "refuses this token" in node.log.read_text())
    assert "refuses this token" in node.command("status").stdout


def test_an_old_invite_works_after_both_addresses_change_and_becomes_direct(build):
    internet = build("cone", "cone")
    inviter = internet.helper("left", *internet.run, "--relay-token", internet.relay())
    invite = join(inviter)
    until(lambda: inviter.ask("status")["services"].get("relay", {}).get("others") == 0)
    for home in ("left", "right"):
        internet.homes.give_other_address(home)
    joiner = internet.helper("right", *invite)
    wait_joined(joiner)
    until(lambda: [peer["relayed"] for peer in joiner.ask("peers")["peers"]] == [False])


def test_a_late_follower_finds_the_teams_present_run_at_the_relay(build):
    internet = build("symmetric", "symmetric")
    folder = internet.folder
    first, second = folder / "first.toml", folder / "second.toml"
    new = (*MURMURA, "new", folder / "text", "--name", "first")
    variables = environment(folder) | {"MURMURA_STATE_DIR": str(folder / "left")}
    first.write_bytes(subprocess.check_output(new, env=variables))
    second.write_text(first.read_text().replace('"first"', '"second"'))
    owner = internet.helper(
        "left", "--run", str(first), "--private", "--relay-token", internet.relay()
    )
    invite = join(owner)
    done = owner.command("team", "add", str(second), "--now")
    assert done.returncode == 0, done.stderr
    until(lambda: "run: second" in owner.log.read_text())
    follower = internet.helper("right", *invite, "--follow")
    until(lambda: "run: second" in follower.log.read_text())
    wait_joined(follower)


def test_a_node_contacts_only_the_hosts_that_were_named(build):
    internet = build("cone")
    unnamed = internet.homes.count_packets("left", except_to=[PUBLIC["public"]])
    inviter = internet.helper("public", *internet.run)
    invite = join(inviter)
    joiner = internet.helper("left", *invite)
    wait_joined(joiner)
    assert (joiner.stop(), inviter.stop()) == (0, 0)
    joiner = internet.helper("left", *invite)
    code_of(joiner)
    assert "stopped or unreachable" in joiner.command("status").stdout
    assert joiner.stop() == 0
    assert unnamed() == 0
    internet.helper("left", *invite, *STUN)
    assert unnamed() > 0
