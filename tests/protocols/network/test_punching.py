"""What a common peer tells two members that are to dial each other."""

from __future__ import annotations

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.network.punching import (
    Ports,
    PunchRequest,
    Retries,
    addresses_at,
    introduce_reply_untrusted,
    ports_of,
    punch_request_untrusted,
)
from murmura.protocols.schema import encode
from testkit.fakes.signer import SeededSigner

PEER = SeededSigner(1).peer_id


def test_a_peer_is_dialled_where_it_is_seen_at_the_ports_that_it_names() -> None:
    ports = Ports(tcp=4001, quic=4002)
    assert addresses_at("/ip4/8.8.8.8/tcp/50000", ports) == (
        *("/ip4/8.8.8.8/udp/4002/quic-v1", "/ip4/8.8.8.8/tcp/4001"),
    )
    assert addresses_at("/ip6/2001:db8::1/tcp/50000", Ports(tcp=1)) == ("/ip6/2001:db8::1/tcp/1",)
    assert addresses_at("/dns4/example.org/tcp/1", ports) == ()


def test_the_port_that_a_router_has_opened_counts_more_than_the_one_behind_it() -> None:
    seen = "/ip4/8.8.8.8/udp/50000/quic-v1"
    assert addresses_at(seen, Ports(quic=4002)) == (seen,)


def test_a_node_names_the_ports_of_its_public_addresses() -> None:
    addresses = ["/ip4/8.8.8.8/tcp/1/p2p/x", "/ip4/10.0.0.1/tcp/2", "/ip4/10.0.0.1/udp/3/quic-v1"]
    assert ports_of(addresses) == Ports(tcp=1, quic=3)
    assert ports_of([]) == Ports()


@pytest.mark.parametrize(
    "address",
    [
        "/dns4/example.org/tcp/1",
        "/ip4/8.8.8.8/tcp/0",
        "/ip4/8.8.8.8/tcp/1/ws",
        "/ip4/8.8.8.8/udp/53",
        f"/ip4/8.8.8.8/tcp/1/p2p/{PEER}/p2p-circuit",
        "",
        "nonsense",
    ],
)
def test_nobody_is_sent_anywhere_but_to_an_ip_address_and_a_port(address: str) -> None:
    with pytest.raises(RemoteProtocolError):
        punch_request_untrusted({"peer": bytes(PEER), "addresses": [address]})
    with pytest.raises(RemoteProtocolError):
        introduce_reply_untrusted({"addresses": [address]})


def test_a_good_request_is_read_as_it_was_written() -> None:
    request = PunchRequest(peer=PEER, addresses=("/ip4/8.8.8.8/udp/1/quic-v1",), again=True)
    assert punch_request_untrusted(encode(request)) == request


def test_retries_back_off_across_short_disconnections() -> None:
    retries = Retries()
    away = {*range(6, 10), *range(100, 110), *range(300, 400)}
    tried = [now for now in range(420) if retries.due(now, [] if now in away else [PEER])]
    assert tried == [5, 35, 215, 405]


def test_the_ports_are_those_of_the_family_that_the_common_peer_sees() -> None:
    own = ["/ip4/10.0.0.1/udp/4/quic-v1", "/ip6/2001:db8::1/udp/6/quic-v1"]
    assert ports_of(own, "/ip4/192.0.2.1/tcp/1").quic == 4
    assert ports_of(own, "/ip6/2001:db8::2/tcp/1").quic == 6
