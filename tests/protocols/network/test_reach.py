"""What a node concludes from members that tried to dial it."""

from __future__ import annotations

import pytest

from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.network.reach import (
    Reach,
    ReachReply,
    Way,
    reach_from,
    reach_request_untrusted,
)

AFAR = ReachReply(reached=True, from_afar=True, relays=True)
AFAR_NOT = ReachReply(reached=False, from_afar=True, relays=True)
AFAR_AND_NO_RELAY = ReachReply(reached=False, from_afar=True, relays=False)
PUBLIC, HOUSE = "/ip4/8.8.8.8/tcp/4001", "/ip4/192.168.1.2/tcp/4001"
PUNCHED = "/ip4/8.8.4.4/udp/4001/quic-v1"
HOUSEMATE = ReachReply(reached=True, from_afar=False, relays=False)


@pytest.mark.parametrize(
    ("answers", "mapped", "reach"),
    [
        ([], False, Reach()),
        ([AFAR, AFAR_NOT], False, Reach(Way.DIRECT, 2)),
        ([AFAR], True, Reach(Way.MAPPED, 1)),
        ([AFAR_NOT, AFAR_NOT, AFAR_AND_NO_RELAY], False, Reach(Way.RELAYED, 2)),
        ([AFAR_AND_NO_RELAY], True, Reach(Way.NONE, 0)),
        ([HOUSEMATE], False, Reach(Way.DIRECT, 0)),
        ([HOUSEMATE, AFAR_NOT], False, Reach(Way.RELAYED, 1)),
    ],
)
def test_who_can_dial_from_afar_settles_it(
    answers: list[ReachReply], mapped: bool, reach: Reach
) -> None:
    assert reach_from(answers, mapped=mapped, connected=[PUBLIC]) == reach


@pytest.mark.parametrize(
    ("connected", "no_way_in"),
    [([PUBLIC], False), ([PUNCHED, HOUSE], True), ([PUNCHED, PUBLIC], False), ([HOUSE], False)],
)
def test_who_cannot_be_dialled_knows_whether_anybody_can(
    connected: list[str], no_way_in: bool
) -> None:
    assert reach_from([AFAR_NOT], mapped=False, connected=connected).no_way_in is no_way_in
    assert not reach_from([AFAR], mapped=False, connected=connected).no_way_in


@pytest.mark.parametrize("ports", [[], [0], [65_536], [1, 2, 3, 4, 5], ["22"]])
def test_a_question_names_a_few_ports(ports: list[object]) -> None:
    with pytest.raises(RemoteProtocolError):
        reach_request_untrusted({"ports": ports})
