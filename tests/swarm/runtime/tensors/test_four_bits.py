"""The 4-bit code keeps a tenth of error on tensors that plain rounding ruins."""

from __future__ import annotations

import random

import pytest
import torch

from murmura.protocols.pipeline.boundary import encoded_specs
from murmura.swarm.runtime.tensors.four_bits import ERROR, decode, encode
from murmura.swarm.runtime.tensors.wire import spec_of


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def received(values):
    return decode(*encode(values), values.size(2))


def errors(values, dim):
    return (received(values) - values).norm(dim=dim) / values.norm(dim=dim)


def test_outliers_do_not_coarsen_other_tokens_or_channels():
    values = noise(2, 100, 256)
    values[..., 7] += 300
    values[..., 90] *= 50
    values[:, 0, 11] = 30_000
    assert errors(values, dim=2).max() < 1.5 * ERROR
    assert errors(values, dim=1).max() < 1.5 * ERROR
    assert torch.equal(received(values)[:, 0], values[:, 0].bfloat16().float())


@pytest.mark.parametrize("scale", [1e-22, 1.0, 1e25])
def test_a_gradient_keeps_its_small_tokens_and_its_zeros(scale):
    values = scale * noise(1, 40, 256) * torch.logspace(0, -5, 40)[:, None]
    values[:, 30:] = 0
    arrived = received(values).double()
    assert not arrived[:, 30:].any()
    assert ((arrived - values).norm(dim=2) <= 1.5 * ERROR * values.double().norm(dim=2)).all()


def test_rounding_does_not_shrink_the_values():
    values = noise(1, 200, 512)
    assert (received(values) * values).sum() / values.square().sum() == pytest.approx(1, abs=2e-3)


def test_any_shape_has_the_declared_format_and_the_same_bytes_each_time():
    rng = random.Random(0)
    for seed in range(60):
        shape = rng.randint(1, 3), rng.choice([1, 2, 3, 17]), rng.randint(1, 200)
        values = rng.choice([0, 1, 1]) * noise(*shape, seed=seed) + rng.choice([0, 5])
        before = values.clone()
        sent = encode(values)
        assert tuple(map(spec_of, sent)) == encoded_specs("int4", *shape)
        assert all(map(torch.equal, sent, encode(values)))
        assert torch.equal(values, before)
        assert (decode(*sent, shape[2]) - values).norm() <= 1.5 * ERROR * values.norm()


def test_the_wire_format_is_fixed():
    codes = torch.arange(64, dtype=torch.uint8).mul(37).view(1, 2, 32)
    first, mean, deviation, size, gain = [1, 2, 3], [0, 1, 0], [1, 1, 2], [0, 4], [0, 0.5]
    statistics = torch.tensor([first + mean + deviation + size + gain]).bfloat16()
    assert decode(codes, statistics, 3).flatten().tolist() == pytest.approx(
        [1.0, 2.0, 3.0, -1.0319, 2.9681, 0.8835], abs=1e-3
    )
    assert sum(spec.byte_count for spec in encoded_specs("int4", 1, 512, 5120)) == 512 * 2624
