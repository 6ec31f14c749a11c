"""The rounds of a model with 16-bit experts, whose outer state is in float32 and in files."""

import random

import pytest
import torch

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.scores import SAME_DATA
from murmura.swarm.collective.defences.scoring import Scorer
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.results.export.stored_model import load_parameters
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.state.checkpoint_tensors import write_checkpoint
from murmura.swarm.runtime.state.part import PartFacts
from testkit.swarm.huggingface.lean import lean_run, learner_of, momentum_vector
from tests.swarm.resident import grows_less_than, treat_as_large

PLAIN = OuterRates(1.0, 0.0)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return lean_run(tmp_path_factory.mktemp("lean"))


@pytest.fixture
def replica(run, tmp_path, monkeypatch):
    treat_as_large(monkeypatch, block_elements=1000)
    return Replica(learner_of(run), run.table, folder=tmp_path, spare_bytes=0)


def apply(replica, mean, version=1, *, overlapped=False):
    history = History(version, (bytes([version]) * 16,), members=(b"a", b"b"))
    replica.apply(0, mean, history, overlapped=overlapped, last=False, rates=PLAIN)


def nudge(replica, size):
    return size * torch.randn(replica.fragments.size(0), generator=torch.Generator().manual_seed(0))


def test_small_means_add_up_and_rounding_is_no_part_of_the_outer_gradient(replica):
    initial = replica.outer.parameters.clone()
    mean = initial * 2.0**-11  # rounding to nearest erases it
    for version in range(1, 17):
        assert not replica.propose(0).any()
        apply(replica, mean, version)
    torch.testing.assert_close(replica.outer.parameters, initial - 16 * mean)
    assert (spool.clone(replica.learner.flat, None) != initial)[initial != 0].all()


def test_steps_during_a_round_and_before_an_adoption_count_in_the_next(replica):
    replica.train(0)
    mean = replica.propose(0).clone()
    submitted = spool.clone(replica.learner.flat, None)
    replica.train(1)
    since = submitted - spool.clone(replica.learner.flat, None)
    apply(replica, mean + nudge(replica, 1e-3), overlapped=True)
    assert replica.outer_gradient(0).dist(since) < 0.1 * since.norm()
    _, state = replica.state(0)
    state["parameters"] += nudge(replica, 1e-2)
    replica.adopt(0, state, History(2))
    assert torch.equal(replica.outer.parameters, state["parameters"])
    assert replica.outer_gradient(0).dist(since) < 0.1 * since.norm()


def test_an_idle_member_has_no_outer_gradient_after_an_adoption_or_a_rollback(replica):
    _, state = replica.state(0)
    state["parameters"] += nudge(replica, 1e-2)
    replica.adopt(0, state, History(2))
    assert replica.outer_gradient(0).abs().max() < 1e-6
    replica.train(0)
    replica.roll_back()
    assert not replica.outer_gradient(0).any()
    assert not momentum_vector(replica.learner).any()


def test_the_loss_test_finds_a_mean_that_harms_only_the_experts(replica):
    for step in range(12):
        replica.train(step)
    apply(replica, replica.propose(0))
    replica.train(12)
    own = replica.propose(0)
    harmful = own.clone()
    for name, view in replica.learner.layout.views(harmful).items():
        if name in replica.learner.whole.experts.weights:
            view += nudge(replica, 1.0)[: view.numel()].view_as(view)
    scorer = Scorer(replica.outer, replica.learner, SAME_DATA, random.Random(0))
    assert not scorer.test(0, own, own, strict=True).mean
    assert scorer.test(0, harmful, own, strict=True).mean


def test_the_checkpoint_of_a_local_model_exports_in_float32(run, replica, tmp_path):
    replica.train(0)
    step, state = replica.learner.state()
    checkpoint = write_checkpoint(
        tmp_path, run.run_id, "own", step, state, PartFacts(), now_unix_s=1
    )
    expected = replica.learner.layout.views(spool.clone(replica.learner.flat, None))
    torch.testing.assert_close(dict(load_parameters(checkpoint)), expected, rtol=0, atol=0)


@pytest.mark.slow
def test_a_round_keeps_no_vector_of_the_outer_state_resident(tmp_path):
    run = lean_run(tmp_path, num_experts=64, moe_intermediate_size=256, num_hidden_layers=24)
    learner = learner_of(run)
    vector_bytes = 4 * len(learner.flat)
    assert spool.is_large(vector_bytes)
    with grows_less_than(vector_bytes // 2):
        replica = Replica(learner, run.table, folder=tmp_path, spare_bytes=0)
        mean = replica.propose(0)
        replica.apply(0, mean, History(1), overlapped=True, last=False, rates=OuterRates(1.0, 0.5))
        replica.adopt(0, replica.outer.shared_copy().state(0, copy=False), History(2))
        replica.best()
        replica.roll_back()
