"""The TCP port that a provider maps to a rented container, as its environment describes it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from murmura.node.errors import NodeError
from murmura.node.machine.p2pd.addresses import check_can_listen
from murmura.protocols.network.addresses import announce_problem
from murmura.swarm.runtime.system.readings import first_process_environ

_PROVIDERS: Final = {"RUNPOD_PUBLIC_IP": "RUNPOD_TCP_PORT_", "PUBLIC_IPADDR": "VAST_TCP_PORT_"}
"""The variable with the public address -> the prefix of those with the mapped ports."""
_USUAL: Final = 4001
_SYMMETRIC: Final = range(70_000, 70_016)
"""Exposing one of these asks for any port that is the same inside and outside."""
_WILDCARD: Final = "/ip4/0.0.0.0/tcp/"


def with_mapped_port(
    listen: Sequence[str],
    environ: Mapping[str, str],
    check_free: Callable[[str], None] = check_can_listen,
) -> tuple[list[str], list[str]]:
    """Return the addresses to listen on, and the public one that leads there, if any."""
    variables = _provider_variables(environ)
    for asked in listen:
        if not asked.startswith(_WILDCARD):
            continue
        for inner, outer in _mappings(asked.removeprefix(_WILDCARD), variables):
            try:
                check_free(inner)
            except NodeError:
                continue
            return [inner if address == asked else address for address in listen], [outer]
    return list(listen), []


def _provider_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """An SSH shell does not inherit the container's variables, but its first process has them."""
    found = dict(environ)
    if "SSH_CONNECTION" in environ:
        found = first_process_environ() | found
    names = (*_PROVIDERS, *_PROVIDERS.values())
    return {name: value for name, value in found.items() if name.startswith(names)}


def _mappings(port: str, environ: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Other mapped ports are meant for SSH or Jupyter, so they are used only if the user names one."""
    for host_variable, prefix in _PROVIDERS.items():
        host = environ.get(host_variable, "").strip()
        for exposed in (_USUAL, *_SYMMETRIC) if port == "0" else (port,):
            outer_port = environ.get(f"{prefix}{exposed}", "").strip()
            outer = f"/ip4/{host}/tcp/{outer_port}"
            if outer_port.isdigit() and announce_problem(outer) is None:
                yield f"{_WILDCARD}{outer_port if exposed in _SYMMETRIC else exposed}", outer
