"""A node advertises what its router and its STUN server last confirmed."""

import random
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from ipaddress import IPv4Address

import pytest
import trio
from trio.testing import MockClock

from murmura.node.machine import public_address
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.public_address import CHECK_S, PublicAddresses
from murmura.node.machine.router.gateway import Gateway, PortTakenError, RouterError
from murmura.node.machine.router.mapping import PortMapping
from murmura.protocols.network.nat_pmp import Lease
from murmura.swarm.runtime.system.routes import gateway_in

INNER = 4001
OPEN, QUIC = "/ip4/192.0.2.1/tcp/4001", "/ip4/192.0.2.1/udp/4001/quic-v1"


@dataclass
class Home:
    """A router, a STUN server and a transport."""

    host: str = "192.0.2.1"
    is_online: bool = True
    refuses: bool = False
    lease_s: int = 3600
    taken: set[int] = field(default_factory=set)
    ends_s: dict[int, float] = field(default_factory=dict)
    asked: list[str] = field(default_factory=list)
    listen: tuple[str, ...] = (f"/ip4/0.0.0.0/tcp/{INNER}",)
    advertised: list[str] = field(default_factory=list)
    connected: tuple[str, ...] = ()

    async def gateway(self):
        return Gateway(address="10.0.0.1", own_address="10.0.0.2") if self.is_online else None

    async def search(self, gateway):
        self.asked.append("router")
        return [self]

    async def public_address(self):
        return IPv4Address(self.host)

    async def map(self, *, inner, outer):
        if self.refuses or outer in self.taken:
            raise RouterError if self.refuses else PortTakenError
        self.ends_s[outer] = trio.current_time() + self.lease_s
        return Lease(outer, self.lease_s)

    async def unmap(self, *, inner, outer):
        await trio.lowlevel.checkpoint()
        del self.ends_s[outer]

    async def stun(self, server, port):
        self.asked.append("stun")
        return (IPv4Address(self.host), port or 50_000) if self.is_online else None

    def advertise(self, addresses):
        self.advertised = addresses

    async def peers(self):
        return self.connected


@pytest.fixture
def home(monkeypatch, tmp_path):
    @asynccontextmanager
    async def node(**settings):
        mapping = PortMapping(tmp_path / "port", random.Random(), [home.search])
        addresses = PublicAddresses(home, mapping, ())
        async with addresses.kept_current(NodeConfig(**settings)):
            yield addresses

    home = Home()
    home.node = node
    monkeypatch.setattr(public_address, "default_gateway", home.gateway)
    monkeypatch.setattr(public_address, "_ask", home.stun)
    return home


def play(story):
    trio.run(story, clock=MockClock(autojump_threshold=0))


def test_a_restart_asks_for_the_port_that_invites_name(home, caplog):
    async def start():
        async with home.node(port_map=True):
            (address,) = home.advertised
            assert [int(address.rpartition("/")[2])] == list(home.ends_s)
        assert not home.ends_s
        return address

    async def story():
        home.taken = {INNER}
        first = await start()
        home.taken = set()
        assert await start() == first != OPEN
        assert "new invite" not in caplog.text
        home.taken = {int(first.rpartition("/")[2])}
        assert await start() == OPEN
        assert "new invite" in caplog.text

    caplog.set_level("INFO")
    play(story)


@pytest.mark.parametrize("fault", [{"refuses": True}, {"host": "100.64.0.1"}, {"host": "0.0.0.0"}])
def test_only_a_confirmed_port_is_advertised(home, fault):
    async def story():
        async with home.node(port_map=True):
            for state, expected in ((fault, []), ({"refuses": False, "host": "192.0.2.1"}, [OPEN])):
                vars(home).update(state)
                await trio.sleep(CHECK_S + 1)
                assert home.advertised == expected

    play(story)


@pytest.mark.parametrize("lease_s", [30, 3600])
def test_a_lease_never_expires(home, lease_s):
    async def story():
        async with home.node(port_map=True):
            for _ in range(500):
                await trio.sleep(10)
                assert home.ends_s[INNER] > trio.current_time()

    home.lease_s = lease_s
    play(story)


def test_a_node_that_starts_before_its_network_finds_its_addresses(home):
    async def story():
        async with home.node(internet=True):
            assert home.advertised == []
            home.is_online = True
            await trio.sleep(10)
            assert home.advertised == [OPEN, QUIC]

    home.is_online = False
    play(story)


def test_a_node_with_peers_asks_stun_only_for_an_invite(home):
    async def story():
        async with home.node(internet=True) as addresses:
            await trio.sleep(10 * CHECK_S)
            assert home.asked.count("stun") == 1
            home.host = "192.0.2.9"
            await addresses.refresh()
            await addresses.refresh()
            assert home.advertised == [each.replace("2.1/", "2.9/") for each in (OPEN, QUIC)]
            assert home.asked.count("stun") == 2

    home.connected = ("a peer",)
    play(story)


@pytest.mark.parametrize(
    ("settings", "listen"), [({}, "0.0.0.0"), ({"internet": True}, "127.0.0.1")]
)
def test_nobody_is_asked_without_consent_or_for_a_confined_node(home, settings, listen):
    async def story():
        async with home.node(**settings) as addresses:
            await trio.sleep(10 * CHECK_S)
            await addresses.refresh()

    home.listen = (f"/ip4/{listen}/tcp/{INNER}",)
    play(story)
    assert (home.asked, home.advertised) == ([], [])


def test_withdrawn_consent_removes_the_mapping(home):
    async def story():
        async with home.node(internet=True) as addresses:
            await addresses.configure(NodeConfig())
            home.asked.clear()
            await trio.sleep(10 * CHECK_S)
            assert (home.asked, home.advertised, home.ends_s) == ([], [], {})

    play(story)


def test_the_default_route_with_the_lowest_metric_names_the_gateway():
    routes = (
        "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n"
        "tun0\t00000000\t0A08080A\t0003\t0\t0\t0\t00000080\t0\t0\t0\n"
        "wlan0\t00000000\t0A01010A\t0003\t0\t0\t600\t00000000\t0\t0\t0\n"
        "eth0\t00000000\t0A02020A\t0003\t0\t0\t100\t00000000\t0\t0\t0\n"
    )
    assert (gateway_in(routes), gateway_in("")) == ("10.2.2.10", "")
