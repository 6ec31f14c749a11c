"""Routers that deviate from the standard, on loopback."""

import re
from functools import partial

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from murmura.node.machine.router.gateway import Gateway, PortTakenError, RouterError
from murmura.node.machine.router.upnp import UpnpRouter
from murmura.protocols.network import nat_pmp, upnp

KIND = "urn:schemas-upnp-org:service:WANIPConnection:1"
HOST = "127.0.0.1"


def response(status=200, **fields):
    body = "".join(f"<{name}>{value}</{name}>" for name, value in fields.items())
    body = f"<Envelope>{body}</Envelope>"
    return f"HTTP/1.1 {status} OK\r\nContent-Length: {len(body)}\r\n\r\n{body}".encode()


def mapped(*responses):
    """Return the outcome of one mapping, and the lease of each request for it."""
    waiting, leases = list(responses), []

    async def answer(stream):
        request = b""
        while not request.endswith(b"</s:Envelope>"):
            request += await stream.receive_some()
        leases.extend(map(int, re.findall(rb"<NewLeaseDuration>(\d+)", request)))
        try:
            await stream.send_all(waiting.pop(0))
            await stream.receive_some()
        except trio.BrokenResourceError:
            pass

    async def main():
        async with trio.open_nursery() as nursery:
            (listener,) = await nursery.start(partial(trio.serve_tcp, answer, 0, host=HOST))
            service = upnp.Service(KIND, upnp.Resource(listener.socket.getsockname()[1], "/"))
            router = UpnpRouter(Gateway(address=HOST, own_address=HOST), service)
            try:
                outcome = (await router.map(inner=4001, outer=4002)).port
            except RouterError as error:
                outcome = type(error)
            nursery.cancel_scope.cancel()
        return outcome

    return trio.run(main), leases


def entry(client):
    return response(NewInternalPort=4001, NewInternalClient=client)


@pytest.mark.parametrize(
    ("responses", "outcome", "leases"),
    [
        ([response()], 4002, [3600]),
        ([response(500, errorCode=725), response()], 4002, [3600, 0]),
        ([response(500, errorCode=718), entry(HOST)], 4002, [3600]),
        ([response(500, errorCode=718), entry("10.0.0.9")], PortTakenError, [3600]),
        ([response(500, errorCode=606)], RouterError, [3600]),
        ([response(302)], RouterError, [3600]),
        ([response(padding="x" * 200_000)], RouterError, [3600]),
        ([b"no HTTP\r\n\r\n"], RouterError, [3600]),
    ],
)
def test_a_port_counts_only_if_the_router_confirms_it(responses, outcome, leases):
    assert mapped(*responses) == (outcome, leases)


@pytest.mark.parametrize(
    ("start", "url", "expected"),
    [
        ("", "control?a=1", [(5000, "/igd/control?a=1")]),
        ("", "http://example.org:81/control", [(81, "/control")]),
        ("", "file:///control", []),
        ("", "http://[/control", []),
        ('<!DOCTYPE root [<!ENTITY a "/control">]>', "&a;", []),
    ],
)
def test_a_description_names_only_a_port_and_a_path(start, url, expected):
    service = f"<serviceType>{KIND}</serviceType><controlURL>{url}</controlURL>"
    description = f'{start}<root xmlns="urn:x"><service>{service}</service></root>'.encode()
    found = upnp.services_untrusted(description, upnp.Resource(5000, "/igd/root.xml"))
    assert [(each.control.port, each.control.target) for each in found] == expected


@pytest.mark.parametrize(
    ("reply", "lease"),
    [
        ("0082 0000 00000001 0fa1 0fa2 0000003c", nat_pmp.Lease(4002, 60)),
        ("0082 0002 00000001 0fa1 0fa2 0000003c", None),
        ("0082 0000 00000001 0fa1 0000 0000003c", None),
        ("0082 0000 00000001 0fa0 0fa2 0000003c", None),
    ],
)
def test_nat_pmp_gives_the_port_of_the_reply(reply, lease):
    assert nat_pmp.lease_untrusted(bytes.fromhex(reply), 4001) == lease


@given(st.sampled_from([b"", b"LOCATION: http://", b"<a>", bytes(4)]), st.binary(max_size=40))
def test_no_packet_raises(start, rest):
    packet = start + rest
    upnp.location_untrusted(packet)
    upnp.services_untrusted(packet, upnp.Resource(80, "/"))
    upnp.fields_untrusted(packet)
    nat_pmp.address_untrusted(packet)
    nat_pmp.lease_untrusted(packet, 4001)
