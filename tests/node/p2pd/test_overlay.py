"""Which interfaces count as an overlay network, and which addresses are on one."""

import socket
from ipaddress import IPv4Interface
from types import SimpleNamespace

import psutil

from murmura.node.machine.p2pd.overlay import on_overlay, overlay_addresses, overlay_interfaces

TUNNELS = [IPv4Interface("10.9.0.2/24"), IPv4Interface("100.70.1.2/32")]


def test_only_tunnels_that_are_up_count(monkeypatch):
    interfaces = {
        "eth0": ("192.168.1.2", "255.255.255.0", "up,broadcast"),
        "docker0": ("172.17.0.1", "255.255.0.0", "up,broadcast"),
        "wg0": ("10.9.0.2", "255.255.255.0", "up,pointopoint"),
        "wg1": ("10.8.0.2", "255.255.255.0", "pointopoint"),
        "utun3": ("100.70.1.2", None, "up,pointopoint"),
        "ztabc": ("10.147.0.5", "255.255.0.0", "up,broadcast"),
    }
    link_local = SimpleNamespace(family=socket.AF_INET6, address="fe80::1%wg0", netmask=None)
    addresses = {
        name: [SimpleNamespace(family=socket.AF_INET, address=address, netmask=mask), link_local]
        for name, (address, mask, _) in interfaces.items()
    }
    states = {name: SimpleNamespace(flags=flags) for name, (*_, flags) in interfaces.items()}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses | {"removed": [link_local]})
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    assert overlay_interfaces() == [*TUNNELS, IPv4Interface("10.147.0.5/16")]


def test_a_node_has_overlay_addresses_only_where_it_listens():
    listen = ["/ip4/0.0.0.0/tcp/7", "/ip4/0.0.0.0/udp/7/quic-v1", "/ip4/127.0.0.1/tcp/8"]
    assert overlay_addresses(listen, TUNNELS) == ["/ip4/10.9.0.2/tcp/7", "/ip4/100.70.1.2/tcp/7"]


def test_a_peer_shares_an_overlay_by_its_network():
    shared = ["/ip4/10.9.0.3/tcp/7", "/ip4/100.99.0.1/tcp/7"]
    others = ["/ip4/10.9.1.3/tcp/7", "/ip6/fd00::1/tcp/7", "/dns4/example.org/tcp/7"]
    assert on_overlay([*others, *shared], TUNNELS) == shared
    assert on_overlay(shared, []) == []
