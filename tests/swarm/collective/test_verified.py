"""A verified run on the in-memory network: the honest check each other, and agree on whose work counts. Who lies: `tests/attacks`."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from murmura.protocols.ids import PeerID
from murmura.swarm.collective.assembly import choose_parts
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.whole_model.forecast import AUDIT_VECTORS
from testkit.fakes.signer import SeededSigner
from tests.attacks.swarm import RUN, TASK, Node, Swarm, play

pytestmark = pytest.mark.trio


def vectors_kept(node: Node) -> float:
    vectors = float(len(node.replica.inner._bases))
    for kept in node.verifier._kept.values():
        received = sum(chunk.data.nbytes for chunk in kept.received.values())
        vectors += 1 + (kept.mean is not None) + received / kept.vector.nbytes
    return vectors


def test_the_honest_check_each_other_and_find_nothing(tmp_path: Path) -> None:
    async def script(swarm: Swarm) -> None:
        for seed in range(3):
            await swarm.add(seed)
        swarm.meet()
        await swarm.until(lambda: sum(node.verifier.core.checks for node in swarm.nodes) >= 5)
        await swarm.until(lambda: all(node.peer.core.state.rounds >= 5 for node in swarm.nodes))
        assert not any(node.proven or node.guard.faults() for node in swarm.nodes)
        for node in swarm.nodes:
            assert not any(other.me in node.verifier.core.suspended for other in swarm.nodes)
            assert AUDIT_VECTORS / 2 < vectors_kept(node) <= AUDIT_VECTORS

    play(tmp_path, script)


def test_a_newcomer_counts_after_its_probation_and_all_agree_on_it(tmp_path: Path) -> None:
    async def script(swarm: Swarm) -> None:
        for seed in range(3):
            await swarm.add(seed)
        swarm.meet()
        await swarm.until(lambda: all(node.peer.core.state.rounds >= 6 for node in swarm.nodes))
        await swarm.add(3)
        swarm.meet()
        newcomer = swarm.nodes[3]
        await swarm.until(lambda: newcomer.peer.core.state.rounds >= 1)
        assert not newcomer.peer.defence.is_used(newcomer.me)
        await swarm.until(lambda: newcomer.peer.defence.is_used(newcomer.me))
        assert newcomer.peer.core.state.rounds >= 3
        await swarm.until(lambda: sum(node.verifier.core.checks for node in swarm.nodes) >= 8)
        assert not any(node.proven or node.guard.faults() for node in swarm.nodes)

    play(tmp_path, script)


def test_whoever_recomputes_has_the_same_bytes(tmp_path: Path) -> None:
    one, other = SeededSigner(1).peer_id, SeededSigner(2).peer_id

    def replica(me: PeerID):
        batches = TASK.batches(0, salt=b"")
        return choose_parts(Learner(RUN, TASK, batches, seed=RUN.seed), RUN, me).replica

    worker, validator = replica(one), replica(other)
    for step in range(5):
        worker.train(step)
    worker.roll_back()  # what it did before must leave no trace
    for step in range(3):
        worker.train(step)
        validator.train(step)
    lineage_hash, steps = worker.histories[0].hashes[0], worker.inner.own.steps
    replayed = validator.inner.begin_again(lineage_hash, one)
    assert replayed is not None
    for _ in range(steps):
        replayed.train()
    outcome = replayed.outcome()
    assert outcome is not None
    assert torch.equal(outcome, worker.outer_gradient(0))
    assert not torch.equal(outcome, validator.outer_gradient(0)), "each has samples of its own"
    assert validator.inner.begin_again(b"another line", one) is None
