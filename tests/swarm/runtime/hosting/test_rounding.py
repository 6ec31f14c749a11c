"""Stochastic rounding to bfloat16, and a vector of two precisions."""

import pytest
import torch

from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.flat import FlatLayout
from murmura.swarm.runtime.hosting.mixed_vector import MixedVector
from murmura.swarm.runtime.hosting.rounding import Rounding

CPU = torch.device("cpu")
UNIT = 2.0**-7
"""Of a bfloat16 between 1 and 2."""


@pytest.mark.parametrize("sign", [1, -1])
def test_updates_far_below_one_unit_add_up_in_every_element(sign):
    weights = torch.full((1000,), sign, dtype=torch.bfloat16)
    rounding = Rounding(256, CPU)
    for _ in range(2000):
        rounding.write(weights, weights.float() + sign * UNIT / 40)
    units = (weights.float().abs() - 1) / UNIT
    assert float(units.mean()) == pytest.approx(50, abs=2)
    assert 5 < units.std() < 9  # that of independent draws is 7


def test_values_that_fit_stay_and_others_go_to_a_neighbour():
    values = torch.randn(3, 500, generator=torch.Generator().manual_seed(0))
    target = torch.empty_like(values, dtype=torch.bfloat16)
    rounding = Rounding(values.numel(), CPU)
    rounding.write(target, values)
    assert ((target - values).abs() < UNIT * values.abs()).all()
    again = torch.empty_like(target)
    rounding.write(again, target.float())
    assert torch.equal(again, target)


def test_every_range_of_a_mixed_vector_is_read_written_and_rounded_in_place():
    tensors = {"a": torch.zeros(2, 2), "b": torch.zeros(1, 1, 3).bfloat16(), "c": torch.zeros(2)}
    layout = FlatLayout({name: tuple(tensor.shape) for name, tensor in tensors.items()})
    vector = MixedVector(layout, tensors, Rounding(3, CPU))
    exact = torch.arange(1.0, 10.0)
    held = torch.cat([exact[:4] + 1e-3, exact[4:7], exact[7:] + 1e-3])
    for start, stop in torch.combinations(torch.arange(10), with_replacement=True).tolist():
        span = slice(start, stop)
        vector.load(exact + 1e-3)
        assert torch.equal(vector[span], held[span])
        assert torch.equal(vector.nearest(exact[span] + 1e-3, span), held[span])
        vector[span] = -exact[span]
        expected = torch.cat([held[:start], -exact[span], held[stop:]])
        assert torch.equal(spool.clone(vector, None), expected)
        assert torch.equal(tensors["b"].flatten().float(), expected[4:7])
