"""The L-GreCo plug-in's allocation and codec. The contract test runs it among peers."""

import itertools
import random
from types import SimpleNamespace

import pytest
import torch

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.methods.layout import Fragments
from murmura.swarm.runtime.hosting.flat import FlatLayout
from testkit.swarm.example_methods import load_example

lgreco = SimpleNamespace(**load_example("lgreco_method"))


@pytest.mark.parametrize("seed", range(5))
def test_the_allocation_is_the_smallest_within_the_error_of_uniform_widths(seed):
    rng = random.Random(seed)
    blocks = [rng.randint(1, 500) for _ in range(4)]
    variances = [10 ** rng.uniform(-3, 1) for _ in blocks]

    def error(widths):
        return sum(v / (2**w - 1) ** 2 for v, w in zip(variances, widths, strict=True))

    def size(widths):
        return sum(b * w for b, w in zip(blocks, widths, strict=True))

    chosen, budget = lgreco.allocate(blocks, variances), error([4] * 4)
    slack = budget * len(blocks) / lgreco.ERROR_UNITS  # each error is rounded up to a unit
    every = itertools.product(lgreco.WIDTHS, repeat=4)
    assert error(chosen) <= budget + slack
    assert size(chosen) <= min(size(widths) for widths in every if error(widths) <= budget - slack)


def test_a_small_tensor_with_large_values_gets_the_bits():
    layout = FlatLayout({"a": (64, 128), "b": (2, 128)})
    method = lgreco.LGreCo(CollectiveSpec(), Fragments(layout, [["a", "b"]]), torch.zeros(66 * 128))
    uniform = method.codec_of(0)
    method.momentum.fill_(0.01)[64 * 128 :] = 1.0
    codec = method.codec_of(0)
    assert codec.name != uniform.name
    assert [c.at(0).specs(128)[0].byte_count for c in (uniform, codec)] == [64, 32]
    assert codec.at(64 * 128).specs(128)[0].byte_count > 64


@pytest.mark.parametrize("width", [2, 5, 8])
def test_rounding_is_unbiased_and_within_one_level(width):
    values = torch.full((400, 128), 0.41)
    values[:, 0] = -1.0
    error = lgreco.MixedWidths([width] * 400).rounded(values.view(-1)) - values.view(-1)
    level = 2 / (2**width - 1)
    assert error.abs().max() < level
    assert error.mean().abs() < level / 100
