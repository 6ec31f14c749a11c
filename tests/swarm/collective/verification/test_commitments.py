"""Exchanges with signatures: who sends other numbers than it has signed is left out, and nobody signs twice."""

from __future__ import annotations

import dataclasses
import hashlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import trio

from murmura.node.machine.host.identity import verify_signature
from murmura.protocols.averaging.events import FetchMean, StartExchange
from murmura.protocols.averaging.messages import Member
from murmura.protocols.ids import PeerID
from murmura.swarm.collective.verification.kept import DOUBT, TOLERANCE, Kept
from murmura.swarm.collective.verification.signed import SignedPlaces
from murmura.swarm.collective.verification.verifier import Verifier
from murmura.swarm.runtime.averaging.all_reduce import Averager
from murmura.swarm.runtime.averaging.commitments import NotCommittedError, OwnUpdate
from murmura.swarm.runtime.averaging.exchange import (
    Bytes,
    Exchange,
    ExchangeFailedError,
    _hash,
    digest_of,
)
from murmura.swarm.runtime.averaging.fetching import fetch_mean
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.tensors.wire import to_wire
from testkit.fakes.signer import SeededSigner
from tests.swarm.runtime.averaging.group import RUN, Group, done, play, vectors_for

pytestmark = pytest.mark.trio


class Forgetful(Verifier):
    """Signs other numbers than it sends."""

    async def commit(
        self,
        exchange: StartExchange,
        owned: Sequence[tuple[PeerID, slice]],
        hashes: Sequence[bytes],
        vector: torch.Tensor,
    ) -> None:
        other = [hashlib.sha256(b"other").digest()] * len(hashes)
        await super().commit(exchange, owned, other, vector)


def notaries(folder: Path, *forgetful: PeerID, unused: int = 0) -> Callable[..., Verifier]:
    """Return who makes each member's notary; the work of the first so many members does not count."""

    def used(members: Sequence[PeerID], said: Sequence[float]) -> list[float]:
        return [0.0] * unused + list(said[unused:])

    async def recompute(base: bytes, peer: PeerID, steps: int) -> None:
        return None

    def notary_of(signer: SeededSigner, caller: Caller, codec: ComputeThread) -> Verifier:
        kind = Forgetful if signer.peer_id in forgetful else Verifier
        return kind(
            RUN,
            signer,
            verify_signature,
            caller,
            codec,
            signed=folder / str(signer.peer_id),
            validators=1,
            steps_max=10,
            submitted=lambda: (b"base", 3),
            recompute=recompute,
            proven=lambda raw: None,
            used=used,
        )

    return notary_of


def test_signatures_change_nothing_about_a_mean(tmp_path: Path) -> None:
    vectors = vectors_for(3)

    async def script(group: Group) -> None:
        results = done(await group.average(vectors))
        for result in results:
            torch.testing.assert_close(result.mean, torch.stack(vectors).mean(0))
            assert result.attempts == 1

    play(3, script, notary_of=notaries(tmp_path))


def test_members_whose_work_is_not_used_change_nothing(tmp_path: Path) -> None:
    vectors = vectors_for(4)

    async def script(group: Group) -> None:
        results = done(await group.average(vectors))
        order = sorted(range(4), key=lambda index: group.nodes[index].peer_id)
        counted = torch.stack([vectors[index] for index in order[1:]])
        for result in results:
            assert len(result.group) == 4
            torch.testing.assert_close(result.mean, counted.mean(0))

    play(4, script, notary_of=notaries(tmp_path, unused=1))


def test_who_sends_other_numbers_than_it_has_signed_is_left_out(tmp_path: Path) -> None:
    vectors, liar = vectors_for(4), SeededSigner(2).peer_id

    async def script(group: Group) -> None:
        results = await group.average(vectors)
        honest = done(
            [
                result
                for result, node in zip(results, group.nodes, strict=True)
                if node.peer_id != liar
            ]
        )
        for result in honest:
            assert liar not in result.group
            assert len(result.group) == 3

    play(4, script, notary_of=notaries(tmp_path, liar))


def test_nobody_counts_more_than_it_has_trained(tmp_path: Path) -> None:
    vectors, lazy = vectors_for(4), SeededSigner(2).peer_id

    async def script(group: Group) -> None:
        weights = [4.0 if node.peer_id == lazy else 3.0 for node in group.nodes]
        for result, node in zip(
            await group.average(vectors, weights=weights), group.nodes, strict=True
        ):
            if node.peer_id != lazy:
                assert lazy not in done([result])[0].group

    play(4, script, notary_of=notaries(tmp_path))


def test_a_loud_wrong_sum_does_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    vectors, liar = vectors_for(4), SeededSigner(2).peer_id
    honest_sum = Exchange._sum

    def loud_sum(self: Exchange, chunk: int, received: Any) -> Any:
        encoded = honest_sum(self, chunk, received)
        if self._me == liar:
            self._values[self._cut.chunks[self._mine][chunk]] *= (
                1000  # what is sent shares its memory
            )
            self._hashes[self._mine][chunk] = _hash(encoded)
        return encoded

    monkeypatch.setattr(Exchange, "_sum", loud_sum)

    async def script(group: Group) -> None:
        for result, node in zip(await group.average(vectors), group.nodes, strict=True):
            if node.peer_id != liar:
                (averaged,) = done([result])
                assert liar not in averaged.group
                assert averaged.mean.norm() < 2 * vectors[0].norm()

    play(4, script, notary_of=notaries(tmp_path))


def test_a_member_that_was_started_anew_does_not_sign_again(tmp_path: Path) -> None:
    async def script(group: Group) -> None:
        (node,) = group.nodes
        members = (Member(node.peer_id, 1.0, 0.0),)
        exchange = StartExchange(b"r" * 32, 1, "model", 1, members, 5.0)
        notary_of = notaries(tmp_path)

        def born() -> Any:
            return notary_of(SeededSigner(1), node.caller, node.averager._tools.codec_thread)

        owned, vector = [(node.peer_id, slice(0, 1))], torch.zeros(1)
        await born().commit(exchange, owned, [bytes(32)], vector)
        with pytest.raises(NotCommittedError) as caught:
            await born().commit(exchange, owned, [bytes(32)], vector)
        assert caught.value.peer == node.peer_id
        await trio.lowlevel.checkpoint()

    play(1, script)


def test_what_is_noted_outlives_a_torn_write(tmp_path: Path) -> None:
    path = tmp_path / "signed"
    assert SignedPlaces(path).note(b"a" * 32)
    with path.open("ab") as file:
        file.write(b"torn")
    again = SignedPlaces(path)
    assert not again.note(b"a" * 32)
    assert again.note(b"b" * 32)
    assert not SignedPlaces(path).note(b"b" * 32)


def test_another_machines_numbers_are_right_and_a_lie_is_not() -> None:
    true = vectors_for(1)[0]
    owned = [(PeerID(b"owner"), slice(0, 5000)), (PeerID(b"owner"), slice(5000, true.numel()))]
    kept = Kept(PeerID(b"me"), (), owned, b"", None, b"", b"", true, (), ())  # type: ignore[arg-type]

    def differs(vector: torch.Tensor, chunk: int, *, within: float) -> bool:
        return kept.differs(chunk, to_wire(vector[owned[chunk][1]].clone()), true, within=within)

    rounded = true * (1 + 7e-6 * vectors_for(1, seed=1)[0])
    for chunk in range(2):
        assert not differs(rounded, chunk, within=TOLERANCE)
    assert differs(true * (1 - 20 * TOLERANCE), 1, within=TOLERANCE * DOUBT)
    assert differs(torch.full_like(true, float("nan")), 0, within=TOLERANCE)


def test_no_stated_bandwidth_gains_a_larger_part(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def script(group: Group) -> None:
        core = group.nodes[0].averager.core
        want = core._want
        monkeypatch.setattr(core, "_want", lambda e: want(dataclasses.replace(e, bandwidth=4e7)))
        done(await group.average(vectors_for(4, 8000)))
        (kept,) = group.nodes[1].averager._tools.committer._kept.values()
        assert [len(kept.chunks_of(peer)) for peer in kept.members] == [2] * 4

    play(4, script, notary_of=notaries(tmp_path), bandwidth=lambda: 1e7)


def test_a_fetched_mean_must_be_signed_by_its_owners_and_plausible(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Averager, "_forget", lambda self, round_id: None)
    vectors = vectors_for(3, 300)

    async def script(group: Group) -> None:
        done(await group.average(vectors))
        holder, asker = group.nodes[0], await group.add()
        ((round_id, held),) = holder.averager._held.items()
        true, members = held.mean, held.exchange.effect.members

        async def fetch(own: torch.Tensor = vectors[1], **changes: Any) -> Any:
            held.mean = dataclasses.replace(true, **changes)
            digests = tuple(map(digest_of, held.mean.chunks))
            effect = FetchMean(
                round_id, true.exchange, "model", 1, members, digests, (holder.peer_id,), 60.0
            )
            return await fetch_mean(
                asker.averager._tools, effect, 300, Bytes(), OwnUpdate(own, 1.0, members)
            )

        assert (await fetch()).signatures == true.signatures
        with pytest.raises(ExchangeFailedError, match="signature"):
            await fetch(chunks=true.chunks[::-1])
        with pytest.raises(ExchangeFailedError, match="signature"):
            await fetch(signatures={})  # as an earlier release answers
        with pytest.raises(ExchangeFailedError, match="far from"):
            await fetch(vectors[1] / 1000)
        assert not asker.guard.faults()

    play(3, script, notary_of=notaries(tmp_path))
