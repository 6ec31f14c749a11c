"""Sequential gradient coding, with workers that fail as a remote layer does after its deadline."""

import itertools
import random

import pytest
import torch
import torch.nn.functional as F

from murmura.moe.calls.errors import TooFewExpertsError
from tests.examples.loading import example
from tests.examples.rounds import TRAIN

pytestmark = pytest.mark.slow
coding = example("gradient_coding")
X, Y = TRAIN[:, :-1], TRAIN[:, -1].long()
JOBS = 30


def bursts(seed):
    """Yield each round's stragglers: any two workers, in every second round."""
    rng = random.Random(seed)
    while True:
        yield rng.sample(range(coding.PEERS), 2)
        yield []


def straggler(model):
    raise TooFewExpertsError("worker", rows=1, k_min=1, tried=())


def cost_of_exact_gradients(stragglers, needed):
    """Check all gradients, and return the rounds and the samples that workers were asked for."""
    torch.manual_seed(0)
    workers = [coding.Worker(part, X, Y, needed) for part in range(coding.PEERS)]
    samples = []

    def exchange(tasks):
        late = next(stragglers)
        samples.append(sum(len(workers[part].x) for part in tasks))
        present = [straggler if part in late else each for part, each in enumerate(workers)]
        return coding.call_workers(present, tasks)

    models = 0.1 * torch.randn(JOBS, 1, 640)
    for model, gradient in zip(models, coding.gradients(exchange, models, needed), strict=True):
        exact = model.double().requires_grad_()
        F.cross_entropy(X.double() @ exact.view(64, 10), Y).backward()
        assert (gradient - exact.grad).abs().max() < 1e-6
    return len(samples), sum(samples)


@pytest.mark.parametrize("seed", [100, 101, 102])
def test_bursts_cost_no_round_and_a_third_less_work_than_a_code_for_two_stragglers(seed):
    assert cost_of_exact_gradients(bursts(seed), coding.NEEDED) == (JOBS, 2 * JOBS * len(X))
    assert cost_of_exact_gradients(bursts(seed), 2) == (JOBS, 3 * JOBS * len(X))


def test_longer_bursts_cost_rounds_but_not_exactness():
    rounds, _ = cost_of_exact_gradients(itertools.cycle([[0, 1, 2], [1, 2], []]), coding.NEEDED)
    assert rounds > JOBS
