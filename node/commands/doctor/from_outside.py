"""Checks whether peers can reach the local node, and suggests how to fix it if not."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from murmura.node.commands.doctor.finding import Finding
from murmura.protocols.network.addresses import is_loopback, is_open, is_public
from murmura.protocols.network.reach import NO_WAY_IN
from murmura.protocols.status.node import NodeStatus


def from_outside(status: NodeStatus) -> Iterator[Finding]:
    """Yield findings from members' dial-backs or, without members, from the node's addresses."""
    network = status["network"]
    addresses = status["node"]["addresses"]
    way = network.get("reachable")
    relays = network.get("reachable_through")
    if network.get("no_way_in"):
        yield Finding("reachable", False, NO_WAY_IN, what_to_do(addresses))
    elif problem := status.get("services", {}).get("relay", {}).get("problem"):
        yield Finding("reachable", False, problem, "see `murmura help connecting`")
    elif way == "through members":
        yield Finding("reachable", True, f"through {relays} members that relay; nothing to do")
    elif way == "no":
        yield Finding("reachable", False, "members cannot dial this node", what_to_do(addresses))
    elif way is not None:
        yield Finding("reachable", True, way)
    elif not network["peers"] and only_at_home(addresses):
        detail = "only from the local network: the node has no public address"
        if any(map(is_public, addresses)):
            detail = "probably only from the local network: routers block inbound IPv6 and UDP"
        yield Finding("reachable", False, detail, what_to_do(addresses))


def only_at_home(addresses: Iterable[str]) -> bool:
    """Return whether these addresses probably reach only a private network. Loopback means one machine."""
    return not (all(map(is_loopback, addresses)) or any(map(is_open, addresses)))


def what_to_do(addresses: Iterable[str]) -> str:
    """Explain how to make a node behind a router reachable."""
    parts = [address.split("/") for address in addresses]
    port = next((part[4] for part in parts if len(part) > 4 and part[3] == "tcp"), "")
    return (
        "members on another network need one of these: restart with `murmura run --internet`, and use reply codes;"
        f" or forward {'TCP port ' + port if port else 'the listening TCP port'} on the router to this machine and pass the public address to `murmura run --announce MULTIADDR`;"
        " or use `murmura run --port-map`; or allow IPv6 to this machine in the router; or start `murmura relay` on a small cloud server;"
        " or connect the homes with Tailscale or WireGuard (see `murmura help connecting`)"
    )
