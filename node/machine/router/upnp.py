"""Port mapping by UPnP."""

from __future__ import annotations

import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Final

import h11
import trio

from murmura.node.machine.router.gateway import LEASE_S, Gateway, PortTakenError, RouterError
from murmura.protocols.network import upnp
from murmura.protocols.network.nat_pmp import Lease

_SEARCH_WAITS_S: Final = (0.5, 1.25)
"""A router delays its reply by up to a second."""
_REQUEST_S: Final = 3.0
_PACKET_BYTES_MAX: Final = 2048
_REPLY_BYTES_MAX: Final = 1 << 17


async def upnp_routers(gateway: Gateway) -> list[UpnpRouter]:
    """Return one for each of the gateway's connections. Raises RouterError, OSError."""
    location = await _search(gateway)
    _, description = await _request(gateway.address, location, "GET")
    return [UpnpRouter(gateway, each) for each in upnp.services_untrusted(description, location)]


class UpnpRouter:
    """Implements `Router`."""

    def __init__(self, gateway: Gateway, service: upnp.Service) -> None:
        self._gateway = gateway
        self._service = service

    async def public_address(self) -> IPv4Address:
        _, fields = await self._call("GetExternalIPAddress", {})
        try:
            return IPv4Address(fields.get("NewExternalIPAddress", ""))
        except ValueError:
            raise RouterError("UPnP tells no address") from None

    async def map(self, *, inner: int, outer: int) -> Lease:
        target = {"InternalPort": inner, "InternalClient": self._gateway.own_address}
        entry = _key(outer) | target | {"Enabled": 1, "PortMappingDescription": "Murmura"}
        error, _ = await self._call("AddPortMapping", entry | {"LeaseDuration": LEASE_S})
        if error == upnp.ONLY_PERMANENT:
            error, _ = await self._call("AddPortMapping", entry | {"LeaseDuration": 0})
        if error in upnp.PORT_TAKEN:  # some routers say so of our own mapping
            _, fields = await self._call("GetSpecificPortMappingEntry", _key(outer))
            if any(fields.get(f"New{name}") != str(value) for name, value in target.items()):
                raise PortTakenError("UPnP has no free port")
        elif error:
            raise RouterError(f"UPnP refuses a port with error {error[:8]!a}")
        return Lease(outer, LEASE_S)

    async def unmap(self, *, inner: int, outer: int) -> None:
        await self._call("DeletePortMapping", _key(outer))

    async def _call(
        self, action: str, arguments: Mapping[str, object]
    ) -> tuple[str, dict[str, str]]:
        """Return the error code, which is empty on success, and the results."""
        service = self._service
        headers = [
            ("Content-Type", 'text/xml; charset="utf-8"'),
            ("SOAPAction", f'"{service.kind}#{action}"'),
        ]
        body = upnp.action_request(service, action, arguments)
        status, reply = await _request(
            self._gateway.address, service.control, "POST", headers, body
        )
        fields = upnp.fields_untrusted(reply)
        return "" if status == 200 else fields.get("errorCode") or str(status), fields


def _key(outer: int) -> dict[str, object]:
    return {"RemoteHost": "", "ExternalPort": outer, "Protocol": "TCP"}


async def _search(gateway: Gateway) -> upnp.Resource:
    with trio.socket.socket(type=socket.SOCK_DGRAM) as sock:
        await sock.bind((gateway.own_address, 0))
        for wait_s in _SEARCH_WAITS_S:
            for search in upnp.SEARCHES:
                # Some routers answer only the group, and some firewalls admit only direct replies.
                await sock.sendto(search, (gateway.address, upnp.GROUP[1]))
                with suppress(OSError):
                    await sock.sendto(search, upnp.GROUP)
            with trio.move_on_after(wait_s):
                while True:
                    packet, (sender, _) = await sock.recvfrom(_PACKET_BYTES_MAX)
                    if sender == gateway.address and (found := upnp.location_untrusted(packet)):
                        return found
    raise RouterError("no answer by UPnP")


async def _request(
    host: str,
    resource: upnp.Resource,
    method: str,
    headers: Sequence[tuple[str, str]] = (),
    body: bytes = b"",
) -> tuple[int, bytes]:
    """Return the status and the body of an HTTP response. Follows no redirection."""
    headers = [("Host", f"{host}:{resource.port}"), ("Content-Length", str(len(body))), *headers]
    http = h11.Connection(h11.CLIENT)
    request = h11.Request(method=method, target=resource.target, headers=headers)
    status, content = 0, bytearray()
    with suppress(h11.ProtocolError, trio.BrokenResourceError), trio.move_on_after(_REQUEST_S):
        async with await trio.open_tcp_stream(host, resource.port) as stream:
            await stream.send_all(http.send(request) + http.send(h11.Data(data=body)))
            while len(content) <= _REPLY_BYTES_MAX:
                match http.next_event():
                    case h11.Response(status_code=code):
                        status = code
                    case h11.Data(data=data):
                        content += data
                    case h11.EndOfMessage() | h11.ConnectionClosed() | h11.PAUSED:
                        return status, bytes(content)
                    case h11.NEED_DATA:
                        http.receive_data(await stream.receive_some())
    raise RouterError("no valid answer by UPnP")
