"""What the owner of a node behind a router is told."""

from __future__ import annotations

from typing import Any

import pytest

from murmura.node.commands.doctor.from_outside import from_outside, only_at_home

HOME = "/ip4/192.168.1.10/tcp/4001/p2p/X"


def status(*addresses: str, **network: Any) -> dict[str, Any]:
    return {"node": {"addresses": addresses}, "network": {"peers": 0, **network}}


@pytest.mark.parametrize("way", ["yes", "by port mapping", "through members"])
def test_who_is_reached_somehow_has_nothing_to_do(way: str) -> None:
    [found] = from_outside(status(HOME, peers=2, reachable=way, reachable_through=1))
    assert found.ok


@pytest.mark.parametrize("network", [{}, {"reachable": "no", "peers": 2}])
def test_a_founder_at_home_is_told_what_to_do(network: dict[str, Any]) -> None:
    [found] = from_outside(status("/ip4/127.0.0.1/tcp/4001", HOME, **network))
    assert not found.ok
    for way in ("TCP port 4001", "--announce", "--port-map", "IPv6", "cloud server"):
        assert way in found.hint


def test_members_who_are_all_at_home_are_told_so() -> None:
    network = {"reachable": "through members", "reachable_through": 1, "no_way_in": True}
    [found] = from_outside(status(HOME, peers=2, **network))
    assert not found.ok
    assert "helper" in found.detail


def test_a_swarm_on_one_machine_and_a_public_address_are_fine() -> None:
    assert not only_at_home(["/ip4/127.0.0.1/tcp/1"])
    assert not only_at_home([HOME, "/ip4/8.8.8.8/tcp/1"])
    assert only_at_home([HOME])
    assert list(from_outside(status("/ip4/127.0.0.1/tcp/1"))) == []


def test_a_global_ipv6_address_is_probably_behind_a_firewall() -> None:
    [found] = from_outside(status(HOME, "/ip6/2001:db8::1/tcp/4001"))
    assert not found.ok
    assert "IPv6" in found.detail
