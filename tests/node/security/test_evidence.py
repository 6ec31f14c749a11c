"""Evidence reaches all nodes of a run, those that come later as well, and bans the liar on each."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest
import trio

from murmura.node.daemon.monitoring.status import unhealthy_reasons
from murmura.node.daemon.security import evidence
from murmura.node.daemon.training.building import evidence_of
from murmura.protocols.member import bans
from murmura.protocols.verification.evidence import Contradiction, encode_evidence
from murmura.protocols.verification.statements import digest, sign
from testkit.fakes.signer import SeededSigner
from testkit.node.nodes import World, invite_of
from tests.node.security.worlds import LIAR, contradiction, listen, play, until_banned
from tests.protocols.verification.group import RUN
from tests.protocols.verification.judgements import JUDGEMENT

pytestmark = pytest.mark.trio


def test_what_one_finds_all_hear_and_newcomers_are_told(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        one = await world.node(run=world.run_file())
        other = await world.node(join=invite_of(one))
        await other.joining.run_known.wait()
        services = [listen(world, node) for node in (one, other)]
        await trio.sleep(0.1)  # to a topic that nobody listens to yet nobody listens
        services[0].found(contradiction(one))
        await until_banned(other, LIAR.peer_id)
        late = await world.node(join=invite_of(one))
        await late.joining.run_known.wait()
        listen(world, late)
        await until_banned(late, LIAR.peer_id)
        assert not any(sum(node.machine.guard.faults().values()) for node in (one, other, late))

    play(tmp_path, script)


def test_a_newcomer_is_told_of_many_liars(tmp_path):
    async def script(world):
        one = await world.node(run=world.run_file())
        service = listen(world, one)
        liars = [SeededSigner(seed) for seed in range(100, 130)]
        proofs = [contradiction(one, liar) for liar in liars]
        assert sum(map(len, proofs)) > evidence.EVIDENCE.limits.header_bytes_max
        for proof in proofs:
            service.found(proof)
        await trio.sleep(0.1)  # published before the newcomer listens
        late = await world.node(join=invite_of(one))
        await late.joining.run_known.wait()
        listen(world, late)
        for liar in liars:
            await until_banned(late, liar.peer_id)

    play(tmp_path, script)


def test_what_proves_nothing_bans_nobody_and_is_blamed_on_its_sender(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        one = await world.node(run=world.run_file())
        other = await world.node(join=invite_of(one))
        await other.joining.run_known.wait()
        service = listen(world, one)
        await trio.sleep(0.1)
        raw = contradiction(one)
        await other.machine.host.publish(service._topic, raw[:-1] + bytes([raw[-1] ^ 1]))
        while not one.machine.guard.faults():  # noqa: ASYNC110
            await trio.sleep(0.01)
        assert list(one.machine.guard.faults()) == [other.peer_id]
        assert not one.machine.banning.live()

    play(tmp_path, script)


def test_signatures_from_several_proofs_count_together(tmp_path: Path) -> None:
    """Who was not in the exchange knows more judges than those that have signed first."""

    async def script(world: World) -> None:
        service = evidence_of(node := await world.node(run=world.run_file()))
        service._run = RUN
        service.judges = lambda: JUDGEMENT.members
        proofs = [
            encode_evidence(dataclasses.replace(JUDGEMENT, votes=votes))
            for votes in (JUDGEMENT.votes[:2], JUDGEMENT.votes[1:])
        ]
        liar = JUDGEMENT.members[JUDGEMENT.accused]
        service.found(proofs[0])
        service.found(proofs[0])
        assert not node.machine.banning.is_banned(liar)
        service.found(proofs[1])
        assert node.machine.banning.is_banned(liar)

    play(tmp_path, script)


def test_a_node_is_told_when_the_others_have_evidence_against_it(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        node = await world.node(run=world.run_file())
        service = evidence_of(node)
        run, matter = node.membership.run_id, digest("a matter")
        one, other = (
            sign(node.machine.signer, run, matter, digest(said)) for said in ("yes", "no")
        )
        service.found(encode_evidence(Contradiction(node.peer_id, matter, one, other)))
        assert any("evidence that it signed" in reason for reason in unhealthy_reasons(node))
        assert not node.machine.banning.live()

    play(tmp_path, script)


def test_a_node_that_has_found_few_judges_does_not_take_them_for_a_majority(tmp_path: Path) -> None:
    async def script(world: World) -> None:
        service = evidence_of(node := await world.node(run=world.run_file()))
        service._run = RUN
        votes = JUDGEMENT.votes[:2]
        service.judges = lambda: [JUDGEMENT.members[vote.member] for vote in votes]
        service.is_judge = lambda peer: peer in JUDGEMENT.members
        service.found(encode_evidence(dataclasses.replace(JUDGEMENT, votes=votes)))
        assert not node.machine.banning.live()
        service.found(encode_evidence(JUDGEMENT))
        assert node.machine.banning.live()

    play(tmp_path, script)


def test_a_flood_of_evidence_displaces_no_proof_or_ban_of_a_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evidence, "KEPT_MAX", 4)
    monkeypatch.setattr(evidence, "ANSWER_BYTES_MAX", 1200)
    monkeypatch.setattr(evidence, "STRANGER_BANS_MAX", 8)
    monkeypatch.setattr(bans, "BANS_MAX", 16)
    friend = SeededSigner(78)

    async def script(world: World) -> None:
        service = evidence_of(node := await world.node(run=world.run_file()))
        service.is_judge = lambda peer: peer in (LIAR.peer_id, friend.peer_id)
        service._take(contradiction(node))
        for number in range(20):
            service._take(contradiction(node, SeededSigner(100 + number)))
        for number in range(20):
            service._take(contradiction(node, friend, number))
        assert contradiction(node) in service._newest()
        assert node.machine.banning.is_banned(LIAR.peer_id)
        assert node.machine.banning.is_banned(friend.peer_id)

    play(tmp_path, script)
