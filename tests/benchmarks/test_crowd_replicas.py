"""Batched replicas compute what separate learners do."""

from dataclasses import replace

import pytest
import torch

from benchmarks.crowd.replicas import final_loss, setup_of
from benchmarks.scaling.runs import PYTHON_SOURCE
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task
from testkit.virtual.runs import new_file, parsed


def test_one_round_gives_the_mean_of_separate_learners():
    text = PYTHON_SOURCE.with_name("argparse.py")
    run = parsed(new_file(text, {"layers": 1, "width": 32}, batch=4, context=16, tokens=400))
    run = replace(run, training=replace(run.training, steps=6, tokens=0))
    task = open_task(run)
    learners = [Learner(run, task, task.batches(0, salt=b""), seed=run.seed) for _ in range(2)]
    for step in range(6):
        for index, learner in enumerate(learners):
            start = 4 * step + 2 * index
            learner.train_samples(range(start, start + 2), progress=step, scale=0.5**0.25)
    mean = torch.stack([learner.flat for learner in learners]).mean(0)

    expected = learners[0].evaluate_on(mean).loss
    setup = setup_of(run, peers=2, batch=2, rounds=1)
    assert final_loss(run, setup) == pytest.approx(expected, rel=1e-3)
