"""Whoever cheats in a verified run is proven to, or has no success; and nobody else is ever banned."""

from __future__ import annotations

import dataclasses
import random
from pathlib import Path
from typing import Any

import pytest

from murmura.protocols.collective.plan import member_name
from murmura.protocols.ids import PeerID
from testkit.attacks.gradients import (
    Delayed,
    RandomDirection,
    inner_product,
    little_is_enough,
    sign_flip,
)
from tests.attacks import cheats
from tests.attacks.cheats import HONEST, hands_in
from tests.attacks.swarm import RUN, Kind, Node, Swarm, play

pytestmark = [pytest.mark.trio, pytest.mark.slow, pytest.mark.guard]


async def begin(swarm: Swarm, *liars: Kind) -> None:
    for seed in range(len(HONEST)):
        await swarm.add(seed)
    for seed, kind in enumerate(liars, len(HONEST)):
        await swarm.add(seed, kind)
    swarm.meet()


PROVEN = {
    "false accusations": (cheats.ACCUSES_FALSELY,),
    "false labels": (cheats.LEARNS_FALSE_LABELS,),
    "false sums": (cheats.SUMS_WRONGLY,),
    "false sums with withheld inputs": (cheats.HIDES_A_FALSE_SUM,),
    "two commitments": (cheats.COMMITS_TWICE,),
    "two sums": (cheats.GIVES_TWO_SUMS,),
    "a sleeper": (hands_in(lambda: sign_flip, after=4),),
    "false sums that a friend covers": (cheats.covered(cheats.SUMS_WRONGLY),) * 2,
    "friends that cover it": (cheats.covered(hands_in(lambda: sign_flip)),) * 2,
    "sign flip": (hands_in(lambda: sign_flip),),
    "one direction": (hands_in(RandomDirection),),
    "old work": (hands_in(lambda: Delayed(2)),),
    "inner product": (hands_in(lambda: inner_product),),
    "a little is enough": (hands_in(lambda: little_is_enough),),
}


@pytest.mark.parametrize("cheat", PROVEN)
def test_who_cheats_is_proven_to_and_nobody_else(cheat: str, tmp_path: Path) -> None:
    async def script(swarm: Swarm) -> None:
        await begin(swarm, *PROVEN[cheat])
        honest, liars = swarm.nodes[: len(HONEST)], {node.me for node in swarm.nodes[len(HONEST) :]}
        await swarm.until(lambda: swarm.liars_found >= liars)
        assert swarm.liars_found == liars
        rounds = {node: node.peer.core.state.rounds for node in honest}
        await swarm.until(
            lambda: all(node.peer.core.state.rounds > rounds[node] for node in honest)
        )

    play(tmp_path, script)


@pytest.mark.parametrize("kind", [cheats.WITHHOLDS_ITS_PART, cheats.REPLAYS])
def test_what_cannot_be_told_from_a_bad_line_holds_up_nobody(kind: Kind, tmp_path: Path) -> None:
    async def script(swarm: Swarm) -> None:
        await begin(swarm, kind)
        honest = swarm.nodes[: len(HONEST)]
        await swarm.until(lambda: all(node.peer.core.state.rounds >= 4 for node in honest))
        assert not swarm.liars_found
        assert not {peer for node in honest for peer in node.guard.faults()}.intersection(HONEST)

    play(tmp_path, script)


def test_a_member_that_prevents_audits_is_left_out(tmp_path: Path) -> None:
    async def script(swarm: Swarm) -> None:
        await begin(swarm, cheats.PREVENTS_AUDITS)
        *honest, liar = swarm.nodes
        await swarm.until(lambda: any(liar.me in node.verifier.core.suspended for node in honest))
        peer = next(node.peer for node in honest if liar.me in node.verifier.core.suspended)
        rounds = peer.core.state.rounds
        await swarm.until(lambda: peer.core.state.rounds >= rounds + 3)
        await swarm.until(lambda: set(peer.last_group) == set(HONEST))
        assert not swarm.liars_found
        assert not any(other in node.verifier.core.suspended for node in honest for other in HONEST)

    play(tmp_path, script)


def test_whoever_comes_with_many_identities_has_nobody_banned(tmp_path: Path) -> None:
    async def script(swarm: Swarm) -> None:
        await begin(swarm)
        honest = list(swarm.nodes)
        await swarm.until(lambda: all(node.peer.core.state.rounds >= 6 for node in honest))
        crowd = dataclasses.replace(
            hands_in(lambda: sign_flip), verifier=cheats.ACCUSES_FALSELY.verifier
        )
        for seed in range(len(HONEST), 2 * len(HONEST) + 1):
            await swarm.add(seed, crowd)
        swarm.meet()
        await swarm.until(lambda: len(swarm.liars_found) == len(HONEST) + 1)
        assert not swarm.liars_found.intersection(HONEST)

    play(tmp_path, script)


class Last(random.Random):
    """Has one peer asked before all others."""

    def __init__(self, peer: PeerID) -> None:
        super().__init__(0)
        self._peer = peer

    def shuffle(self, x: Any) -> None:
        x.sort(key=lambda peer: peer == self._peer)


def test_a_newcomer_that_is_given_a_false_model_does_not_take_it(tmp_path: Path) -> None:
    async def script(swarm: Swarm) -> None:
        await begin(swarm, cheats.GIVES_A_FALSE_MODEL)
        honest, liar = swarm.nodes[0], swarm.nodes[-1]
        await swarm.until(lambda: all(node.peer.core.state.rounds >= 2 for node in swarm.nodes))
        newcomer = await swarm.add(len(swarm.nodes))
        newcomer.peer.core.state.progress._rng = Last(liar.me)
        swarm.meet()
        await swarm.until(lambda: newcomer.peer.core.state.rounds >= 3 or bool(newcomer.proven))
        assert not swarm.liars_found, "a liar's word had it banned"
        await swarm.until(
            lambda: newcomer.replica.histories[0].hashes[0] == honest.replica.histories[0].hashes[0]
        )

    play(tmp_path, script)


def knows_all_honest_peers(node: Node) -> bool:
    averages = node.replica.inner.worked.averages
    return all(averages.get(member_name(peer), 0) >= RUN.security.probation for peer in HONEST)


def test_whoever_comes_with_many_identities_does_not_put_its_model_in_place_of_the_runs(
    tmp_path: Path,
) -> None:
    """They have averaged among themselves before, and are the larger side."""

    async def script(swarm: Swarm) -> None:
        await begin(swarm)
        honest = list(swarm.nodes)
        crowd = [await swarm.add(seed) for seed in range(len(HONEST), 2 * len(HONEST) + 2)]
        for node in crowd:
            node.peer.contacts_found(tuple(other.me for other in crowd))
        await swarm.until(lambda: all(node.peer.core.state.rounds >= 4 for node in swarm.nodes))
        # One that missed the first rounds is on probation. With fewer than three others past it, a
        # member also polls new peers (docs/reference/guarantees.md).
        await swarm.until(lambda: all(map(knows_all_honest_peers, honest)))
        theirs = {
            lineage_hash for node in crowd for lineage_hash in node.replica.histories[0].hashes[:-1]
        }
        swarm.meet()
        rounds = {node: node.peer.core.state.rounds for node in honest}

        def has_given_way() -> bool:
            return any(theirs.intersection(node.replica.histories[0].hashes) for node in honest)

        await swarm.until(
            lambda: (
                has_given_way()
                or all(node.peer.core.state.rounds >= rounds[node] + 4 for node in honest)
            )
        )
        assert not has_given_way()

    play(tmp_path, script)
