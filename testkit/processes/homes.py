"""Homes behind routers, and public hosts between them, in network namespaces that lead nowhere else.

    with open_homes() as homes: ForkedDaemon(folder, network=homes.namespace("left"))

The namespaces have no names: the kernel removes each with the last process in it, and those that hold them open die with
whoever made them, however that ends. Used by tests, and by benchmarks.reach.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final, Literal, TypeAlias

from testkit.patience import PATIENCE_S

PUBLIC: Final = {"public": "192.0.0.70", "other": "192.0.0.71"}
"""The IETF keeps 192.0.0.0/24, so that nobody on the internet has these, and go-libp2p takes them for public."""
ROUTERS: Final = {
    name: f"192.0.0.{100 + number}"
    for number, name in enumerate(("left", "right", "third", "fourth", "fifth", "sixth"))
}
"""The home behind each, and its outer address; as many are built as there are kinds given."""
PORT: Final = 4001
"""What a router that forwards a port sends into its home."""
TOOLS: Final = ("ip", "nft", "nsenter", "setpriv", "unshare")

Router: TypeAlias = Literal["cone", "symmetric", "forwarding"]
"""It keeps the port of an outgoing connection; takes another for each, so that no hole can be punched; lets PORT in."""

_IPV6: Final = "3fff:0:1"
"""Reserved for documentation, but public to go-libp2p."""
_MAPPED: Final = "192.0.1.100"
"""A second outer address, since miniupnpd refuses reserved ones. It too exists only in here."""
_LINK: Final = Path(__file__).with_name("homes_link.py")
_WITH_US: Final = ("setpriv", "--pdeathsig", "KILL")
_OUT: Final[dict[Router, str]] = {"cone": "", "symmetric": "fully-random", "forwarding": ""}
_MAPPING_CHAINS: Final = """
table inet filter {
  chain miniupnpd { }
  chain prerouting_miniupnpd { }
  chain postrouting_miniupnpd { }
  chain prerouting { type nat hook prerouting priority dstnat; jump prerouting_miniupnpd; }
}"""


def missing() -> str:
    """Return why this machine cannot create such networks, or an empty string."""
    if os.geteuid():
        return "only root may make network namespaces"
    if absent := [tool for tool in TOOLS if not shutil.which(tool)]:
        return f"not installed: {', '.join(absent)}"
    tried = subprocess.run(
        ["unshare", "--net", "nft", "list", "ruleset"], capture_output=True, text=True, check=False
    )
    return f"no network namespaces here: {tried.stderr.strip()}" if tried.returncode else ""


class Homes:
    """The hosts, each a namespace that a sleeping process holds open."""

    def __init__(self) -> None:
        self._holders: dict[str, subprocess.Popen[bytes]] = {}
        self._programs: list[subprocess.Popen[bytes]] = []
        self._fresh = iter(range(110, 126))
        """Last parts of addresses that nobody has had."""

    def namespace(self, name: str) -> Path:
        """Return the network namespace of a host: a key of PUBLIC or of ROUTERS."""
        return Path(f"/proc/{self._holders[name].pid}/ns/net")

    def build(self, kinds: Sequence[Router], delay_ms: float) -> None:
        self._add("internet")
        self.run("internet", "ip link add wires type bridge")
        self.run("internet", "ip link set wires up")
        for name, address in PUBLIC.items():
            self._add(name)
            self._plug_in(name, address)
        for number, (home, kind) in enumerate(zip(ROUTERS, kinds, strict=False), start=1):
            router, inner = f"router of {home}", f"192.168.{number}"
            self._add(router)
            self._add(home)
            self._plug_in(router, ROUTERS[home], delay_ms)
            self._wire(router, "lan", home, "eth")
            self.run(router, f"ip address add {inner}.1/24 dev lan")
            self.run(home, f"ip address add {inner}.10/24 dev eth")
            self.run(home, f"ip route add default via {inner}.1")
            self.run(router, "nft -f -", stdin=_rules(kind, f"{inner}.10"))
            self.run(router, "tee /proc/sys/net/ipv4/ip_forward", stdin="1")

    def give_other_address(self, home: str) -> None:
        """What a provider does at night: the router has another outer address, and what it had mapped is void."""
        router = f"router of {home}"
        self.run(router, "ip address flush dev wan")
        self.run(router, f"ip address add 192.0.0.{next(self._fresh)}/26 dev wan")

    def serve_port_mapping(
        self, home: str, folder: Path, protocol: Literal["upnp", "natpmp"], *, grants: bool = True
    ) -> None:
        """Run miniupnpd on one home's router, with one protocol."""
        router = f"router of {home}"
        self.run(router, "nft -f -", stdin=_MAPPING_CHAINS)
        self.run(router, f"ip address add {_MAPPED}/32 dev wan")
        for name in self._holders.keys() - {router, "internet", *ROUTERS}:
            self.run(name, f"ip route add {_MAPPED} dev wan")
        settings = {
            "ext_ifname": "wan",
            "ext_ip": _MAPPED,
            "listening_ip": "lan",
            "enable_upnp": "yes" if protocol == "upnp" else "no",
            "enable_natpmp": "yes" if protocol == "natpmp" else "no",
            "secure_mode": "yes",
            "uuid": "00000000-0000-0000-0000-000000000001",
        }
        lines = [f"{key}={value}" for key, value in settings.items()]
        lines.append(f"{'allow' if grants else 'deny'} 0-65535 0.0.0.0/0 0-65535")
        (path := folder / f"{home}.conf").write_text("\n".join(lines) + "\n")
        self.start(router, "miniupnpd", "-d", "-f", str(path), "-P", str(folder / f"{home}.pid"))
        port = ":1900" if protocol == "upnp" else ":5351"
        _wait(lambda: port in self.run(router, "ss -uln"))

    def mapped_ports(self, home: str) -> list[int]:
        """Return the outer ports that miniupnpd forwards."""
        rules = self.run(f"router of {home}", "nft list chain inet filter prerouting_miniupnpd")
        return [int(port) for port in re.findall(r"dport (\d+)", rules)]

    def plug_in_elsewhere(self, home: str) -> None:
        """From the cable to the Wi-Fi: the machine itself has another address."""
        gateway = f"192.168.{[*ROUTERS].index(home) + 1}.1"
        self.run(home, "ip address flush dev eth")
        self.run(home, f"ip address add {gateway[:-1]}{next(self._fresh)}/24 dev eth")
        self.run(home, f"ip route add default via {gateway}")

    def add_ipv6(self, *names: str) -> None:
        """Give these homes global IPv6 addresses, behind firewalls that admit only replies."""
        for number, home in enumerate(names, start=1):
            router, inner = f"router of {home}", f"{_IPV6}:{number}:"
            self.run(router, f"ip address add {_IPV6}::{number}/64 dev wan nodad")
            self.run(router, f"ip address add {inner}:1/64 dev lan nodad")
            self.run(home, f"ip address add {inner}:10/64 dev eth nodad")
            self.run(home, f"ip -6 route add default via {inner}:1")
            for other in {*range(1, len(names) + 1)} - {number}:
                self.run(router, f"ip route add {_IPV6}:{other}::/64 via {_IPV6}::{other}")
            self.run(router, "tee /proc/sys/net/ipv6/conf/all/forwarding", stdin="1")
            self._filter(
                home, "ip6 firewall", "forward", 'iifname "wan" ct state != established drop'
            )

    def drop_udp(self, home: str) -> None:
        self._filter(home, "ip no_udp", "forward", "meta l4proto udp drop")

    def block_tcp(self, home: str) -> None:
        """As a firewall on the machine does, whatever the router forwards."""
        self._filter(home, "ip no_tcp", "forward", 'iifname "wan" meta l4proto tcp drop')

    def break_link(self, public: str, address: str) -> None:
        """Silently drop everything between a public host and one address."""
        chains = (
            f"chain {hook} {{ type filter hook {hook} priority filter; ip {end} {address} drop; }}"
            for hook, end in (("input", "saddr"), ("output", "daddr"))
        )
        self.run(public, "nft -f -", stdin="\n".join(["table ip broken {", *chains, "}"]))

    def count_packets(self, home: str, *, except_to: Sequence[str]) -> Callable[[], int]:
        """Count the IPv4 packets that a home sends to any other address, routable or not."""
        rule = f'iifname "lan" ip daddr != {{ {", ".join(except_to)} }} counter'
        self._filter(home, "ip tally", "prerouting", rule)

        def count() -> int:
            listing = self.run(f"router of {home}", "nft list table ip tally")
            return int(listing.partition("packets")[2].split()[0])

        return count

    def _filter(self, home: str, table: str, hook: str, rule: str) -> None:
        chain = f"chain rules {{ type filter hook {hook} priority filter; {rule}; }}"
        self.run(f"router of {home}", "nft -f -", stdin=f"table {table} {{\n{chain}\n}}")

    def start(self, name: str, *command: str) -> None:
        """Run a program on a host until the homes are closed."""
        enter = [*_WITH_US, "nsenter", f"--net={self.namespace(name)}"]
        self._programs.append(subprocess.Popen([*enter, *command]))

    def close(self) -> None:
        processes = [*self._programs, *self._holders.values()]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()

    def _add(self, name: str) -> None:
        holding = [*_WITH_US, "unshare", "--net", "sleep", "infinity"]
        self._holders[name] = holder = subprocess.Popen(holding)
        ours = os.readlink("/proc/self/ns/net")
        _wait(lambda: holder.poll() is not None or os.readlink(self.namespace(name)) != ours)
        self.run(name, "ip link set lo up")

    def _plug_in(self, name: str, address: str, delay_ms: float = 0) -> None:
        """Connect a host to the internet, by a line that takes so long in each direction."""
        port = f"port{len(self._holders)}"
        self._wire("internet", port, name, "wan")
        bridge = self._delay(port, delay_ms) if delay_ms else "wires"
        self.run("internet", f"ip link set {port} master {bridge}")
        self.run(name, f"ip address add {address}/26 dev wan")

    def _wire(self, one: str, one_device: str, other: str, other_device: str) -> None:
        pid = self._holders[other].pid
        self.run(one, f"ip link add {one_device} type veth peer name {other_device} netns {pid}")
        self.run(one, f"ip link set {one_device} up")
        self.run(other, f"ip link set {other_device} up")

    def _delay(self, port: str, delay_ms: float) -> str:
        """Return a bridge that is connected to `wires` with this delay in each direction."""
        line, near, far = f"l-{port}", f"n-{port}", f"f-{port}"
        self.run("internet", f"ip link add {line} type bridge")
        self.run("internet", f"ip link set {line} up")
        for tap, master in ((near, line), (far, "wires")):
            self.run("internet", f"ip tuntap add {tap} mode tap vnet_hdr")
            self.run("internet", f"ip link set {tap} master {master} txqueuelen 10000 up")
        enter = [*_WITH_US, "nsenter", f"--net={self.namespace('internet')}"]
        command = [*enter, sys.executable, "-I", "-S", str(_LINK), near, far, str(delay_ms)]
        self._programs.append(link := subprocess.Popen(command, stdout=subprocess.PIPE))
        assert link.stdout is not None
        with link.stdout:
            assert link.stdout.readline(), "the delayed link did not start"
        return line

    def run(self, name: str, command: str, *, stdin: str = "") -> str:
        enter = ["nsenter", f"--net={self.namespace(name)}", *command.split()]
        done = subprocess.run(enter, input=stdin, capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout


def _rules(kind: Router, home: str) -> str:
    """What a router does: map outgoing connections, and drop without a word what nobody asked for."""
    inwards = f'iifname "wan" tcp dport {PORT} dnat to {home};' if kind == "forwarding" else ""
    return f"""
table ip home {{
  chain in {{ type nat hook prerouting priority dstnat; {inwards} }}
  chain out {{ type nat hook postrouting priority srcnat; oifname "wan" masquerade {_OUT[kind]}; }}
  chain forward {{ type filter hook forward priority filter; policy drop;
    iifname "lan" accept; ct state established,related accept; ct status dnat accept; }}
  chain self {{ type filter hook input priority filter; policy drop;
    iifname {{ "lan", "lo" }} accept; ct state established,related accept; }}
}}"""


def _wait(reached: Callable[[], bool]) -> None:
    deadline_s = time.monotonic() + PATIENCE_S
    while not reached():
        assert time.monotonic() < deadline_s, "the homes did not come up"
        time.sleep(0.001)


@contextmanager
def open_homes(*kinds: Router, delay_ms: float = 0) -> Iterator[Homes]:
    """Build them, and remove everything at the end. What runs inside is to be ended before.

    Args:
      kinds: of each home's router; two symmetric ones if none are given.
      delay_ms: in each direction of each home's link.
    """
    homes = Homes()
    try:
        homes.build(kinds or ("symmetric", "symmetric"), delay_ms)
        yield homes
    finally:
        homes.close()
