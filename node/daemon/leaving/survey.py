"""Asks the members that stay whether they have what a leaving node holds.

They fetch files and further models by themselves, so the node only has to wait while they advance.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from murmura.node.daemon.leaving.holdings import Holdings
from murmura.node.daemon.participation.participation import Participation
from murmura.protocols.ids import PeerID
from murmura.protocols.models.state_calls import StateCall
from murmura.protocols.run.leaving import Patience, model_holders, stays
from murmura.protocols.run.public import PublicStatus
from murmura.swarm.inputs.files.giving import FILES
from murmura.swarm.inputs.files.manifests import VERSION
from murmura.swarm.runtime.calls import CALL_FAILURES
from murmura.swarm.runtime.public_rpcs import BRIEF, STATUS

_CALL_S: Final = 20.0
_POLL_S: Final = 1.0
_ASKED_MAX: Final = 32


@dataclass(frozen=True, slots=True)
class Findings:
    remaining: tuple[str, ...] = ()
    holders: tuple[PeerID, ...] = ()


async def survey(participation: Participation, held: Holdings) -> Findings:
    """Return what only this node has, once the members have everything or make no progress."""
    patience = Patience(trio.current_time())
    served: dict[str, PeerID] = {}
    while held.files or held.step is not None:
        members = await _staying(participation)
        served = {sha256: peer for sha256, peer in served.items() if peer in members}
        async with trio.open_nursery() as nursery:
            for peer in members:
                nursery.start_soon(_ask_for_files, participation, peer, held, served)
        is_last = bool(held.fixed) or patience.has_run_out(
            trio.current_time(), members, participation.transfers.given.bytes_given
        )
        remaining = [what for sha256, what in held.files.items() if sha256 not in served]
        holders = set(served.values())
        if held.step is not None:
            further = model_holders(participation.run, held.step, members, allows_lag=is_last)
            holders.update(further)
            remaining += [] if further else [f"the model of step {held.step:,}"]
        if remaining and not members:
            remaining = [*held.of_mode, *remaining]
        if is_last or not remaining:
            return Findings((*held.fixed, *dict.fromkeys(remaining)), tuple(sorted(holders)))
        await trio.sleep(_POLL_S)
    return Findings(tuple(held.fixed))


async def _staying(participation: Participation) -> dict[PeerID, PublicStatus]:
    asked = (await participation.transfers.shuffled_peers())[:_ASKED_MAX]
    statuses = await STATUS.ask_all(participation.caller, asked, BRIEF, timeout_s=_CALL_S)
    run = participation.run.run_id
    return {
        peer: status for peer, status in statuses.items() if status.run == run and stays(status)
    }


async def _ask_for_files(
    participation: Participation, peer: PeerID, held: Holdings, served: dict[str, PeerID]
) -> None:
    for sha256 in held.files:
        if sha256 not in served:
            call = StateCall(part=sha256, version=VERSION)
            with suppress(*CALL_FAILURES):
                await FILES.ask(participation.transfers.caller, peer, call, timeout_s=_CALL_S)
                served[sha256] = peer
