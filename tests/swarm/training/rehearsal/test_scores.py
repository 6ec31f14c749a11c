"""Members judge each other's models without the rehearsal's loss, which honest training raises."""

import random
from dataclasses import replace

import pytest
import torch

pytest.importorskip("transformers", reason="the extra `huggingface` is not installed")

from murmura.protocols.collective.scores import SAME_DATA, STATE_MARGIN
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.gossip.settings import GossipSpec
from murmura.swarm.collective.defences.scoring import Scorer
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.gossip.models import Models
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from murmura.swarm.training.rehearsal.variation import varied_examples
from tests.swarm.training.rehearsal.runs import predictions, rehearsing, tuned


def opened(run):
    task = open_task(run)
    return Learner(run, task, task.batches(0, salt=b""), seed=0)


@pytest.fixture(scope="module")
def run(run_with):
    """The rehearsal dominates its loss."""
    run = run_with(rank=2)
    return rehearsing(run, replace(run.training.rehearsal, weight=100.0))


@pytest.fixture(scope="module")
def honest(run):
    """Return parameters that have learned the facts at the rehearsal's expense."""
    learner = opened(rehearsing(run, None))
    for _ in range(20):
        learner.train_batch()
    judge = opened(run)
    before, after = (judge.training_score(x, judge.batches(0)) for x in (judge.flat, learner.flat))
    assert STATE_MARGIN.is_exceeded(before, after)
    return learner.flat.detach()


def test_the_score_is_the_loss_on_the_taught_rows(run):
    learner = opened(run)
    network = tuned(learner.hosted.module).network
    positions = range(run.training.batch)
    rows = varied_examples(run, learner.task.text).training_rows(positions, 0)
    taught = zip(*(predictions(network, row) for row in rows), strict=True)
    wanted = torch.nn.functional.cross_entropy(*map(torch.cat, taught)).item()
    assert learner.score(learner.flat, learner.batch_at(positions)) == pytest.approx(wanted, 0.01)


def test_training_without_gradients_still_rehearses(run, honest):
    learner = opened(run)
    batch = learner.batches(0)
    found = learner.perturbed_loss(honest, torch.zeros_like(honest), batch)
    assert found == pytest.approx(learner.loss_on(honest, batch), rel=1e-4)


@pytest.mark.parametrize("unlearns", [False, True])
def test_a_pair_rejects_only_a_model_that_is_worse_on_the_facts(run, honest, unlearns):
    replica = Replica(opened(run), CollectiveSpec())
    initial = replica.outer.parameters.clone()
    ours, theirs = (honest, initial) if unlearns else (initial, honest)
    replica.outer.parameters.copy_(ours)
    scorer = Scorer(replica.outer, replica.learner, SAME_DATA, random.Random(0))
    assert scorer.test(0, ours - theirs, torch.zeros_like(ours), strict=False).mean == unlearns
    assert scorer.is_worse(0, theirs, SAME_DATA) == unlearns


def test_a_gossiping_joiner_prefers_the_trained_model(run, honest):
    theirs, ours = Models(opened(run), GossipSpec()).try_out(honest)
    assert theirs < ours
