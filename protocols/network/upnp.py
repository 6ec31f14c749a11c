"""The messages of UPnP's Internet Gateway Device: discovery, description and actions."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final
from urllib.parse import urljoin, urlsplit
from xml.etree import ElementTree as ET

GROUP: Final = ("239.255.255.250", 1900)
SEARCHES: Final = tuple(
    (
        "M-SEARCH * HTTP/1.1\r\nHOST: 239.255.255.250:1900\r\n"
        f'MAN: "ssdp:discover"\r\nMX: 1\r\nST: urn:schemas-upnp-org:device:{device}\r\n\r\n'
    ).encode()
    for device in ("InternetGatewayDevice:1", "InternetGatewayDevice:2")
)
PORT_TAKEN: Final = ("718", "724")
"""Error codes: another machine has the port, or the outer port must equal the inner one."""
ONLY_PERMANENT: Final = "725"
_SERVICES_MAX: Final = 4
_LOCATION: Final = re.compile(rb"(?im)^location: *([!-~]+)")
_CONNECTION: Final = re.compile(r"urn:schemas-upnp-org:service:WAN(IP|PPP)Connection:[12]")
_TARGET: Final = re.compile("/[!-~]{0,1000}")


@dataclass(frozen=True, slots=True)
class Resource:
    """It has no host, so that no message can direct a request to another machine than the router."""

    port: int
    target: str


@dataclass(frozen=True, slots=True)
class Service:
    kind: str
    control: Resource


def location_untrusted(packet: bytes) -> Resource | None:
    """Return the description that a reply to a search names."""
    found = _LOCATION.search(packet)
    return _resource("", found[1].decode()) if found else None


def services_untrusted(description: bytes, location: Resource) -> list[Service]:
    """Return the services that can forward ports."""
    root = _parsed(description)
    base = root.findtext("{*}URLBase", "").strip() or f"http://_:{location.port}{location.target}"
    services = []
    for service in root.iterfind(".//{*}service"):
        kind = service.findtext("{*}serviceType", "").strip()
        control = _resource(base, service.findtext("{*}controlURL", "").strip())
        if control and _CONNECTION.fullmatch(kind):
            services.append(Service(kind, control))
    return services[:_SERVICES_MAX]


def action_request(service: Service, action: str, arguments: Mapping[str, object]) -> bytes:
    """The arguments must be in the standard's order, and need no escaping."""
    inside = "".join(f"<New{name}>{value}</New{name}>" for name, value in arguments.items())
    return (
        '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"'
        ' s:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/"><s:Body>'
        f'<u:{action} xmlns:u="{service.kind}">{inside}</u:{action}></s:Body></s:Envelope>'
    ).encode()


def fields_untrusted(reply: bytes) -> dict[str, str]:
    """Return an action's results or its `errorCode`, by name."""
    elements = _parsed(reply).iter()
    return {each.tag.rpartition("}")[2]: (each.text or "").strip() for each in elements}


def _resource(base: str, url: str) -> Resource | None:
    with suppress(ValueError):
        parts = urlsplit(urljoin(base, url))
        target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
        if parts.scheme == "http" and _TARGET.fullmatch(target):
            return Resource(parts.port or 80, target)
    return None


def _parsed(document: bytes) -> ET.Element:
    """A malformed document counts as empty, and so does one with entities, which could expand."""
    text = document.decode(errors="replace").strip("\0\r\n\t ")
    if "<!ENTITY" not in text and "\0" not in text:
        with suppress(ET.ParseError, ValueError):
            return ET.fromstring(text)
    return ET.Element("")
