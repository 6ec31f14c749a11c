"""Large outer states change block by block: with the same bits, atomically, and without copies."""

import pytest
import torch

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from testkit.swarm.collective.collective_peers import play
from testkit.swarm.collective.replicas import born
from tests.swarm.resident import Allocations, treat_as_large

ADAPTIVE = CollectiveSpec(recipe="pretraining")


def vectors(replica):
    return torch.stack([replica.learner.flat, *replica.outer.vectors().values()])


@pytest.mark.parametrize(
    "spec", [ADAPTIVE, CollectiveSpec(fragments=2, overlap_steps=1, mixing=0.3)]
)
def test_blocks_give_the_same_bits(spec, tmp_path, monkeypatch):
    def outcome(alone):
        donor, joiner = (
            Replica(born().learner, spec, folder=tmp_path, spare_bytes=0) for _ in range(2)
        )
        for step in range(4):
            fragment = step % spec.fragments
            donor.train(2 * step)
            joiner.train(step)
            proposal = donor.propose(fragment)
            donor.train(2 * step + 1)
            mean = alone(proposal) if step < 2 else proposal / 3
            donor.apply(fragment, mean, History(step), overlapped=True, last=step == 3)
            joiner.adopt(
                fragment, donor.state(fragment)[1], History(step), counted=joiner.propose(fragment)
            )
        return torch.cat([vectors(donor), vectors(joiner)])

    whole = outcome(torch.clone)
    treat_as_large(monkeypatch)
    assert torch.equal(outcome(lambda proposal: proposal), whole)


@pytest.mark.parametrize("index", [0, 1000, -1])
def test_a_bad_value_in_any_block_changes_nothing(index, monkeypatch):
    treat_as_large(monkeypatch)
    replica = Replica(born().learner, ADAPTIVE)
    replica.train(0)
    before, bad = vectors(replica), replica.propose(0) + 1
    bad[index] = torch.inf
    with pytest.raises(NonFiniteError):
        replica.apply(0, bad, History(1), overlapped=True, last=False)
    with pytest.raises(NonFiniteError):
        replica.adopt(0, {"parameters": before[0], "momentum": bad}, History(1))
    assert torch.equal(vectors(replica), before)


@pytest.mark.parametrize(("spare_bytes", "count"), [(1 << 30, 1), (0, 0)])
def test_at_most_the_outer_gradient_is_allocated(spare_bytes, count, tmp_path, monkeypatch):
    treat_as_large(monkeypatch)
    replica = Replica(born().learner, ADAPTIVE, folder=tmp_path, spare_bytes=spare_bytes)
    mean, state, whole = replica.outer_gradient(0), replica.state(0)[1], replica.whole()[1]
    with Allocations(above=len(mean) // 2) as allocations:
        replica.propose(0)
        replica.apply(0, mean, History(1), overlapped=True, last=False)
        replica.adopt(0, state, History(2))
        replica.load(whole, [History(3)])
        replica.state(0, copy=False)
        replica.live()
        replica.best()
    assert allocations.sizes == [len(mean)] * count


def test_a_joiner_adopts_a_spooled_state(tmp_path, monkeypatch):
    treat_as_large(monkeypatch)

    async def script(scene):
        founder = await scene.add(0, founds=True)
        scene.go.set()
        await scene.until(lambda: founder.finished)
        joiner = await scene.add(1)
        await scene.until(lambda: joiner.finished)
        assert torch.equal(joiner.outer(), founder.outer())

    play(tmp_path, script)
