"""Nodes in memory, and evidence against a peer."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from pathlib import Path

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.daemon.security.evidence import EvidenceService
from murmura.node.daemon.training.building import evidence_of
from murmura.protocols.ids import PeerID
from murmura.protocols.verification.evidence import Contradiction, encode_evidence
from murmura.protocols.verification.statements import digest, sign
from testkit import virtual_time
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import World, open_world
from testkit.patience import PATIENCE_S


def play(folder: Path, script: Callable[[World], Awaitable[None]]) -> None:
    async def main() -> None:
        with trio.fail_after(PATIENCE_S):
            async with open_world(folder) as world:
                await script(world)

    virtual_time.run(main)


LIAR = SeededSigner(77)


def contradiction(node: Participation, signer: SeededSigner = LIAR, about: int = 0) -> bytes:
    run, matter = node.membership.run_id, digest("a matter", about)
    one, other = (sign(signer, run, matter, digest(said)) for said in ("yes", "no"))
    return encode_evidence(Contradiction(signer.peer_id, matter, one, other))


def listen(world: World, node: Participation) -> EvidenceService:
    service = evidence_of(node)
    world.nursery.start_soon(node.machine.services.keep_running, service)
    return service


async def until_banned(node: Participation, liar: PeerID) -> None:
    while not node.machine.banning.is_banned(liar):  # noqa: ASYNC110 - as a person looks
        await trio.sleep(0.01)
