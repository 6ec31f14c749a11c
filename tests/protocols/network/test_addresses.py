"""Every address that a person gives is looked at before anything starts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from murmura.protocols.network.addresses import (
    address_problem,
    announce_problem,
    listen_problem,
    with_announced_ports,
)
from murmura.protocols.network.invite import dial_problem
from testkit.fakes.signer import SeededSigner

PEER = SeededSigner(1).peer_id


@pytest.mark.parametrize(
    "address",
    [
        "/ip4/0.0.0.0/tcp/0",
        "/ip4/0.0.0.0/udp/65535/quic-v1",
        "/ip6/::/tcp/4001",
        "/dns4/example.org/tcp/443/wss",
        "/dns/a-b.example/udp/4001/quic-v1",
        f"/ip4/192.0.2.1/tcp/4001/p2p/{PEER}",
        f"/ip4/192.0.2.1/tcp/4001/p2p/{PEER}/p2p-circuit/p2p/{PEER}",
    ],
)
def test_what_can_be_listened_on_or_dialled_is_right(address: str) -> None:
    assert address_problem(address) is None


@pytest.mark.parametrize(
    ("address", "says"),
    [
        ("", "multiaddr"),
        ("0.0.0.0:4001", "multiaddr"),
        ("/ip4/0.0.0.0/tcp/80000", "'80000' is not a port"),
        ("/ip4/0.0.0.0/tcp/-1", "is not a port"),
        ("/ip4/0.0.0.0/tcp/4001 ", "no spaces"),
        ("/ip4/0.0.0.0/tcp", "nothing follows /tcp"),
        ("/ip4/0.0.0.0", "a host and a transport"),
        ("/ip4/256.0.0.1/tcp/1", "not an IPv4"),
        ("/ip4/::1/tcp/1", "not an IPv4"),
        ("/ip6/0.0.0.0/tcp/1", "not an IPv6"),
        ("/ipv4/0.0.0.0/tcp/1", "'ipv4'"),
        ("/ip4/0.0.0.0/tcp/1/", "''"),
        ("/dns4//tcp/1", "not a host name"),
        ("/ip4/192.0.2.1/tcp/1/p2p/0OIl", "not a PeerID"),
        ("/ip4/192.0.2.1/tcp/\u0663", "no spaces or control"),
    ],
)
def test_what_is_wrong_with_it_is_named(address: str, says: str) -> None:
    problem = address_problem(address)
    assert problem is not None
    assert says in problem


def test_whom_to_dial_must_be_named_and_where_must_be_right() -> None:
    assert dial_problem(f"/ip4/192.0.2.1/tcp/4001/p2p/{PEER}") is None
    assert "PeerID" in (dial_problem("/ip4/192.0.2.1/tcp/4001") or "")
    assert "is not a port" in (dial_problem(f"/ip4/192.0.2.1/tcp/80000/p2p/{PEER}") or "")


@pytest.mark.parametrize(
    "way",
    ["tcp/0", "tcp/4001/ws", "udp/0/quic-v1", "udp/4001/quic-v1/webtransport"],
)
def test_a_node_listens_by_what_p2pd_serves(way: str) -> None:
    assert listen_problem(f"/ip4/127.0.0.1/{way}") is None


@pytest.mark.parametrize(
    "way", ["udp/0/quic", "tcp/0/wss", "tcp/0/tls/ws", "udp/0/webrtc-direct", "udp/0", "tcp/0/http"]
)
def test_a_node_does_not_listen_by_what_p2pd_leaves_out_in_silence(way: str) -> None:
    assert "not by" in (listen_problem(f"/ip4/127.0.0.1/{way}") or "")


def test_nobody_is_told_of_port_0() -> None:
    assert "port 0" in (announce_problem("/ip4/8.8.8.8/tcp/0") or "")
    assert announce_problem("/dns4/example.org/tcp/443/wss") is None


def test_who_announces_a_port_listens_there_unless_told_otherwise() -> None:
    listen = ["/ip4/0.0.0.0/tcp/0", "/ip6/::/tcp/0", "/ip4/0.0.0.0/udp/0/quic-v1"]
    announced = ["/dns4/example.org/tcp/4001", "/ip4/8.8.8.8/tcp/5001"]
    assert with_announced_ports(listen, announced) == [
        *("/ip4/0.0.0.0/tcp/4001", "/ip6/::/tcp/4001", "/ip4/0.0.0.0/udp/0/quic-v1")
    ]
    assert with_announced_ports(["/ip4/0.0.0.0/tcp/6"], announced) == ["/ip4/0.0.0.0/tcp/6"]
    assert with_announced_ports(listen, []) == listen


@given(st.text(max_size=300))
def test_any_text_gets_an_answer(text: str) -> None:
    address_problem(text)
    address_problem("/" + text)
