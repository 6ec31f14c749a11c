"""Asks the running node what an amendment needs to know. Functions block, and raise NodeError."""

from __future__ import annotations

from typing import Any, Final

from murmura.node.errors import NotRunningError
from murmura.node.machine.control.client import open_control
from murmura.node.machine.host.paths import Paths
from murmura.node.stored.amendments.weights import Daemon
from murmura.protocols.frames import unpack_untrusted
from murmura.protocols.owner.amendments.disks import Furthest
from murmura.protocols.owner.amendments.standing import Standing, Survey
from murmura.protocols.schema import decode

_SILENCE_S: Final = 60.0


def daemon_of(paths: Paths) -> Daemon | None:
    def call(method: str, **params: Any) -> Any:
        with open_control(paths) as client:
            return client.call_patiently(method, silence_s=_SILENCE_S, **params)

    try:
        call("version")
    except NotRunningError:
        return None
    return call


def ask_standings(daemon: Daemon) -> tuple[Standing, ...]:
    return decode(Survey, _ask(daemon, "survey")).standings


def ask_furthest(daemon: Daemon) -> Furthest:
    return decode(Furthest, _ask(daemon, "furthest"))


def _ask(daemon: Daemon, method: str) -> Any:
    return unpack_untrusted(bytes.fromhex(daemon(method)[method]))
