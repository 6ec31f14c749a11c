"""What a shard's owner does about claims and inputs."""

import itertools

import pytest
import torch

from murmura.swarm.runtime.averaging.clipping import clipped_mean
from murmura.swarm.runtime.averaging.inputs import Inputs, size_of
from murmura.swarm.runtime.averaging.parts import part_spans
from murmura.swarm.runtime.averaging.sketch import BUCKETS, Sketcher


def rows(count, length):
    return torch.randn(count, length, generator=torch.Generator().manual_seed(0))


def test_no_bandwidth_gets_more_than_the_largest_share():
    assert part_spans(800, [2] + [1] * 7)[0] == slice(0, 281)
    spans = part_spans(800, [2] + [1] * 7, share_max=2 / 8)
    assert (spans[0], spans[-1].stop) == (slice(0, 200), 800)


def test_clipping_keeps_a_fast_members_weight_and_bounds_its_lie():
    vectors, weights, out = rows(4, 1000), [8.0, 1.0, 1.0, 1.0], torch.empty(1000)
    clipped_mean(list(vectors), weights, out, bounded=True)
    torch.testing.assert_close(out, torch.tensor(weights) @ vectors / 11)
    vectors[0] *= 1e6
    clipped_mean(list(vectors), weights, out, bounded=True)
    assert size_of(out) < 4


def test_only_an_oversized_input_is_changed():
    inputs, (good, bad) = Inputs([1, 1], lambda sizes: [8.0, 8.0], keeps=False), rows(2, 1000)
    admitted = inputs.admit(0, [good, 1e30 * bad])
    assert admitted[0] is good
    assert size_of(admitted[1]) == pytest.approx(8)
    assert inputs.sizes == pytest.approx([1, 1e30], rel=0.1)


def test_sketches_add_up_and_keep_inner_products():
    sketcher, vectors = Sketcher(1), rows(2, 600_000) + 1
    whole, parts = torch.zeros(2, 2, BUCKETS)
    sketcher.add(0, list(vectors), whole)
    for start, end in itertools.pairwise([0, 12_345, 12_350, 12_350, 7 * BUCKETS, 600_000]):
        sketcher.add(start, list(vectors[:, start:end]), parts)
    torch.testing.assert_close(parts, whole, rtol=0, atol=1e-3)
    torch.testing.assert_close(whole @ whole.T, vectors @ vectors.T, rtol=0.1, atol=0)
