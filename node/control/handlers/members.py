"""The rows of `murmura top`. The node asks, because it also reaches members behind NAT."""

from __future__ import annotations

from typing import Any, Final

import trio

from murmura.node.control.server import Params
from murmura.node.light.question import report
from murmura.node.monitoring.presence import Presence
from murmura.node.participation.participation import Participation
from murmura.node.participation.public_status import public_status
from murmura.protocols.ids import PeerID
from murmura.protocols.invite import check_address
from murmura.protocols.run.public import (
    CONTRIBUTIONS_REQUEST,
    STATUS_SERVICE,
    public_status_untrusted,
)
from murmura.protocols.schema import encode
from murmura.swarm.calls import CALL_FAILURES

_ASKED_MAX: Final = 64
_CALL_S: Final = 5.0


async def member_rows(participation: Participation, params: Params) -> list[dict[str, Any]]:
    """Return a row for this node, and one for each member that is connected or remembered."""
    me = participation.peer_id
    remembered = set(map(check_address, participation.membership.targets(me)))
    connected = set(await participation.machine.host.peers())
    rows = {}

    async def ask(peer: PeerID) -> None:
        try:
            answer = await participation.caller.call(
                peer, STATUS_SERVICE, CONTRIBUTIONS_REQUEST, deadline_s=_CALL_S
            )
            row = _row(peer, answer.message)
        except CALL_FAILURES:
            if peer in remembered:
                rows[peer] = {"address": f"/p2p/{peer}", "status": None, "problem": "no response"}
        else:
            if row["status"]["run"] == str(participation.membership.run_id):
                rows[peer] = row

    async with trio.open_nursery() as nursery:
        for peer in [*sorted(connected), *sorted(remembered - connected)][:_ASKED_MAX]:
            nursery.start_soon(ask, peer)
    own = encode(public_status(participation))
    own["contributions"] = encode(participation.contributions)
    presence = participation.machine.services.find(Presence)
    reports = presence.table.reports | {me: presence.own_report()} if presence else {}
    problems = {peer: its.problem for peer, its in reports.items() if its.problem}
    names = participation.names.known | {me: participation.machine.config.name}
    return [
        row | {"name": names.get(peer) or None, "reported_problem": problems.get(peer)}
        for peer, row in [(me, _row(me, own)), *sorted(rows.items())]
    ]


def _row(peer: PeerID, message: Any) -> dict[str, Any]:
    """Raises RemoteProtocolError."""
    status = report(public_status_untrusted(message), skew_s=None)
    return {"address": f"/p2p/{peer}", "status": status, "problem": None}
