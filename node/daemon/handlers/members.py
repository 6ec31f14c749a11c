"""The rows of `murmura top`. The node asks, because it also reaches members behind NAT."""

from __future__ import annotations

from typing import Final

from murmura.node.daemon.monitoring.presence import Presence
from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.participation.public_status import detailed_status
from murmura.node.machine.control.server import Params
from murmura.node.machine.light.question import report
from murmura.protocols.ids import PeerID
from murmura.protocols.network.invite import check_address
from murmura.protocols.run.public import PublicStatus
from murmura.protocols.status.remote import TopRow
from murmura.swarm.runtime.public_rpcs import DETAILED, STATUS

_ASKED_MAX: Final = 64


async def member_rows(participation: Participation, params: Params) -> list[TopRow]:
    """Return a row for this node, and one for each member that is connected or remembered."""
    me = participation.peer_id
    remembered = set(map(check_address, participation.membership.targets(me)))
    connected = set(await participation.machine.host.peers())
    asked = [*sorted(connected), *sorted(remembered - connected)][:_ASKED_MAX]
    statuses = await STATUS.ask_all(participation.caller, asked, DETAILED)
    presence = participation.machine.services.find(Presence)
    left = presence.left if presence else ()
    rows = {me: _row(me, detailed_status(participation))}
    for peer in sorted(asked):
        status = statuses.get(peer)
        if status is None and peer in remembered:
            problem = "has left" if peer in left else "no response"
            rows[peer] = {"address": f"/p2p/{peer}", "status": None, "problem": problem}
        elif status is not None and status.run == participation.membership.run_id:
            rows[peer] = _row(peer, status)
    reports = presence.table.reports | {me: presence.own_report()} if presence else {}
    problems = {peer: its.problem for peer, its in reports.items() if its.problem}
    names = participation.names.known | {me: participation.machine.config.name}
    return [
        {**row, "name": names.get(peer) or None, "reported_problem": problems.get(peer)}
        for peer, row in rows.items()
    ]


def _row(peer: PeerID, status: PublicStatus) -> TopRow:
    return {"address": f"/p2p/{peer}", "status": report(status, skew_s=None), "problem": None}
