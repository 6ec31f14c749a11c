"""The network checks of `murmura doctor`: query the local node, and peers over a new connection.

An existing connection does not prove that others can reach a peer's address. This module does not
ask non-members to dial this node back.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from typing import Final

from murmura.node.commands.doctor.finding import Finding
from murmura.node.errors import NodeError
from murmura.node.machine.control.client import open_control
from murmura.node.machine.host.clock import SKEW_MAX_S
from murmura.node.machine.host.paths import Paths
from murmura.node.machine.light.ask import status_of
from murmura.protocols.status.node import NodeStatus
from murmura.protocols.status.remote import RemoteStatus
from murmura.protocols.wire.replies import SOFTWARE_VERSION

PEERS_ASKED_MAX: Final = 3
"""Each unresponsive peer may take 20 s. One response is enough."""
_DIAL_S: Final = 3.0


def running_node(paths: Paths) -> NodeStatus | None:
    """Return the local node's status, or None if it is not running."""
    try:
        with open_control(paths) as client:
            return client.status()
    except NodeError:
        return None


def of_running(status: NodeStatus) -> Iterator[Finding]:
    """Yield all problems that the local node reports."""
    pid = status["node"]["pid"]
    yield Finding("daemon", True, f"process {pid} answers: {status['life']['state']}")
    for reason in status["unhealthy_reasons"]:
        head, _, hint = reason.partition("\n")
        yield Finding("daemon", False, head, hint.strip())
    skew_s = status["network"]["clock_skew_seconds"]
    if skew_s is not None:
        yield _clock(skew_s)


def connected_addresses(status: NodeStatus) -> list[str]:
    """Return addresses at which the running node has reached peers."""
    joining = status["services"].get("joining", {})
    return [row["address"] for row in joining.get("dialled", ()) if row["ok"]]


def dials(addresses: list[str]) -> Iterator[tuple[str, Finding]]:
    """Try connecting to each TCP address. `second_time` verifies which peer is there."""
    for address in addresses:
        parts = address.split("/")
        if parts[1] not in ("ip4", "ip6", "dns", "dns4", "dns6") or parts[3] != "tcp":
            continue
        try:
            socket.create_connection((parts[2], int(parts[4])), timeout=_DIAL_S).close()
        except (OSError, ValueError) as error:
            hint = "check that its node is running, and for a firewall; one reachable address is enough"
            yield address, Finding(f"peer {address}", False, str(error), hint)
        else:
            yield address, Finding(f"peer {address}", True, "answers")


def second_time(
    addresses: list[str], *, invite: str | None, compare_clock: bool
) -> Iterator[Finding]:
    """Query peers over new connections until one responds, then compare version and clock."""
    problem = ""
    for address in addresses[:PEERS_ASKED_MAX]:
        try:
            status = status_of(address, invite=invite)
        except NodeError as error:
            problem = problem or error.reason
            continue
        yield Finding("reached a second time", True, f"{address.rpartition('/')[2][-8:]} answers")
        yield from _compared(status, compare_clock=compare_clock)
        return
    if problem:
        hint = "a peer that refuses a second connection is behind a NAT or rejects non-members"
        yield Finding("reached a second time", False, problem, hint)


def _compared(status: RemoteStatus, *, compare_clock: bool) -> Iterator[Finding]:
    theirs = status["software"]
    if theirs is not None and theirs != SOFTWARE_VERSION:
        detail = f"this is {SOFTWARE_VERSION}, a peer runs {theirs}"
        yield Finding("version of peers", False, detail, "upgrade the older one")
    if compare_clock and status["clock_skew_seconds"] is not None:
        yield _clock(status["clock_skew_seconds"])


def _clock(skew_s: float) -> Finding:
    off = f"{skew_s:+.1f} s relative to peers"
    return Finding(
        "clock",
        abs(skew_s) <= SKEW_MAX_S,
        off,
        "synchronize the clock, preferably with NTP: `timedatectl`",
    )
