"""FedDisco against weights by size. Both were tuned on other seeds."""

import copy
import statistics

import pytest
import torch

from murmura.protocols.learning.step_sizes import StepSize, step_weight
from tests.examples.loading import example
from tests.examples.rounds import TRAIN, accuracy, encoded_rounds

feddisco = example("feddisco")
X, Y = TRAIN[:, :-1], TRAIN[:, -1].long()


def by_size(labels, total):
    return len(labels)


def dirichlet(labels):
    shares = torch.distributions.Dirichlet(torch.full((10, feddisco.PEERS), 0.1)).sample()
    return shares[labels].multinomial(1).flatten()


def even(labels):
    return torch.randint_like(labels, feddisco.PEERS)


def trained(weight, rate, partition, seed):
    torch.manual_seed(seed)
    owners = partition(Y)
    data = [(X[owners == peer], Y[owners == peer]) for peer in owners.unique()]
    first = feddisco.network()
    models = [copy.deepcopy(first) for _ in data]
    optimizers = [torch.optim.SGD(model.parameters(), lr=rate) for model in models]
    sizes = [StepSize(samples=weight(y, len(Y))) for _, y in data]
    rounds = encoded_rounds(
        optimizers,
        lambda peer: feddisco.step(models[peer], optimizers[peer], *data[peer]),
        feddisco.STRATEGY,
        [step_weight(size, sizes) for size in sizes],
    )
    for _ in range(feddisco.STEPS // feddisco.STRATEGY.local_steps):
        next(rounds)
    return accuracy(models[0])


def gain(partition, rate):
    """Return the mean advantage over weights by size, in points of accuracy."""
    return statistics.mean(
        trained(feddisco.weight, rate, partition, seed) - trained(by_size, 0.3, partition, seed)
        for seed in range(100, 106)
    )


@pytest.mark.slow
@pytest.mark.parametrize(("partition", "rate"), [(feddisco.partition, feddisco.RATE), (even, 0.3)])
def test_it_is_within_a_point_of_weights_by_size(partition, rate):
    assert abs(gain(partition, rate)) < 1


@pytest.mark.slow
def test_it_loses_a_few_points_to_weights_by_size_if_all_peers_are_skewed():
    assert -5 < gain(dirichlet, 0.3) < 0


def test_skew_lowers_a_weight_and_size_raises_it():
    labels = torch.arange(400) % 10
    assert feddisco.weight(labels % 2, 1000) < feddisco.weight(labels, 1000)
    assert feddisco.weight(labels[:200], 1000) < feddisco.weight(labels, 1000)
