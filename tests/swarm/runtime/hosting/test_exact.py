"""Arithmetic that does not depend on the CPU."""

import math
from fractions import Fraction

import numpy as np
import pytest
import torch

from murmura.protocols.run import AdamWSpec
from murmura.swarm.runtime.hosting import adamw, exact


@pytest.fixture(params=["as detected", "emulated"])
def kernel(request, monkeypatch):
    if request.param == "emulated":
        monkeypatch.setattr(exact, "_torch_fuses", lambda: False)


def is_nearest(result, true):
    neighbours = np.nextafter(np.float32(result), np.float32([-np.inf, np.inf])).tolist()
    return all(abs(Fraction(result) - true) <= abs(Fraction(other) - true) for other in neighbours)


@pytest.mark.parametrize("scale", [1.0, 1e-40])
def test_a_product_and_a_sum_are_rounded_once(kernel, scale):
    base, values, factors = torch.randn(3, 301, generator=torch.Generator().manual_seed(0))
    base, values = base * scale, values * scale
    for factor in (factors, 0.9):
        results = exact.multiply_add(base, values, factor)
        rows = torch.stack([results, base, values, torch.ones(301) * factor], dim=1).tolist()
        assert all(is_nearest(r, Fraction(a) + Fraction(b) * Fraction(c)) for r, a, b, c in rows)


@pytest.mark.parametrize("sign", [1.0, -1.0])
def test_a_sum_that_is_a_tie_in_float64_is_rounded_correctly(kernel, sign):
    base = torch.tensor([1 + 2**-23, 1 + 2**-23]) * sign
    values = torch.tensor([1 + 2**-23, -1 - 2**-23]) * 2**-24
    assert torch.equal(exact.multiply_add(base, values, 1 - 2**-23), base)


def test_results_that_are_not_finite_are_kept(kernel):
    values = torch.tensor([math.inf, -math.inf, math.nan, 3e38])
    results = exact.multiply_add(torch.ones(4), values, 2.0)
    torch.testing.assert_close(results, values * 2, equal_nan=True)


def test_adamw_takes_exactly_rounded_roots():
    """Torch's own are off by one bit for a fifth of all values on some CPUs."""
    gradient = torch.rand(1000, generator=torch.Generator().manual_seed(0)) + 1
    parameters, first, second = torch.zeros(3, 1000)
    spec = AdamWSpec(beta1=0.0, beta2=0.0, eps=1e-12)
    adamw.adamw_step(spec, parameters, gradient, first, second, decayed=0, rate=1.0, step=0)
    assert torch.equal(parameters, -torch.ones(1000))


@pytest.mark.parametrize("exponent", [0, 1, 2, 7, 1000, 10**9])
def test_powers(exponent):
    assert exact.power(0.95, exponent) == pytest.approx(0.95**exponent, rel=1e-12)
