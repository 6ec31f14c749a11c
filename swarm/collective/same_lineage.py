"""Finds the members whose reports of contributions describe our model. No torch here."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from murmura.protocols.collective.messages import FragmentStatus, StatusWanted
from murmura.protocols.ids import PeerID
from murmura.protocols.status.collective import CollectiveSection
from murmura.swarm.collective.rpcs import COLLECTIVE
from murmura.swarm.runtime.calls import CALL_FAILURES, Caller

_TIMEOUT_S: Final = 3.0


async def same_lineage(
    caller: Caller, peers: Sequence[PeerID], section: CollectiveSection, role: str
) -> list[PeerID]:
    """Return the peers whose state is ours or descends from it. Others may list discarded work."""
    if not section.get("fragments"):
        return []
    lineage_hash = section["fragments"][0]["line"]
    states: dict[PeerID, FragmentStatus] = {}
    async with trio.open_nursery() as nursery:
        for peer in peers:
            nursery.start_soon(_ask, caller, peer, states)
    if states and role == "standby":  # it does not keep its own state current
        lineage_hash = max(states.values(), key=lambda state: state.version).lines[0].hex()
    return [
        peer
        for peer, state in states.items()
        if any(known.hex().startswith(lineage_hash) for known in state.lines)
    ]


async def _ask(caller: Caller, peer: PeerID, states: dict[PeerID, FragmentStatus]) -> None:
    with suppress(*CALL_FAILURES):
        if fragments := await fragments_of(caller, peer, _TIMEOUT_S):
            states[peer] = fragments[0]


async def fragments_of(caller: Caller, peer: PeerID, timeout_s: float) -> Sequence[FragmentStatus]:
    """Ask a member for its outer state's versions. Raises CALL_FAILURES."""
    return (await COLLECTIVE.ask(caller, peer, StatusWanted(), timeout_s=timeout_s)).fragments
