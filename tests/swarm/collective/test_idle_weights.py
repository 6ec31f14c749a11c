"""Compression must not move the weights that get no gradient, also next to those that do."""

import pytest
import torch

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.methods import method_named
from murmura.swarm.collective.methods.layout import Fragments
from murmura.swarm.runtime.averaging.codecs import CODECS, codec_of_means
from murmura.swarm.runtime.hosting.flat import FlatLayout
from testkit.swarm.example_methods import load_example

for plugin in ("median", "sparseloco", "lgreco"):
    load_example(f"{plugin}_method")

ELEMENTS, ROUNDS = 2048, 30
IDLE = torch.arange(ELEMENTS) // 32 % 2 == 1
"""Every other row of an embedding."""


def members(method, count):
    fragments = Fragments(FlatLayout({"weight": (ELEMENTS,)}), [["weight"]])
    spec = CollectiveSpec(outer_rate=1.0, outer_momentum=0.0)
    return [method_named(method)(spec, fragments, torch.zeros(ELEMENTS)) for _ in range(count)]


def sent(codec, values):
    return codec.decode(codec.encode(values), ELEMENTS)


def average(group, gradients, codec="float32"):
    """Play one round."""
    codec, count = group[0].codec_of(0) or CODECS[codec], len(group)
    proposals = [peer.propose(0, each) for peer, each in zip(group, gradients, strict=True)]
    received = [sent(codec, proposal) for proposal in proposals]
    combined = group[0].combine(received, [1 / count] * count)
    mean = sum(received) / count if combined is None else combined
    mean = sent(codec_of_means(codec, count), mean)
    for peer, proposal in zip(group, proposals, strict=True):
        peer.step(0, mean)
        peer.settle(0, proposal)


def train(group, idle_gradients, codec="float32"):
    """Return how far the idle weights move, if the others' gradients have a size of 1."""
    generator, before = torch.Generator().manual_seed(0), group[0].parameters.clone()
    for idle in idle_gradients:
        noise = torch.randn(len(group), ELEMENTS, generator=generator)
        average(group, torch.where(IDLE, idle, noise), codec)
    return (group[0].parameters - before)[IDLE]


@pytest.mark.parametrize(
    ("method", "codec"),
    [*(("diloco", name) for name in CODECS), ("median", "e3m0"), ("sparseloco", "float32")],
)
def test_codecs_with_a_zero_leave_them_unchanged(method, codec):
    assert not train(members(method, 3), [0.0] * ROUNDS, codec).any()


def test_stochastic_rounding_moves_them_in_no_direction():
    moved = train(members("lgreco", 3), [0.0] * ROUNDS)
    assert moved.mean().abs() < 0.1 * moved.std()


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize(
    "gradients",
    [[0.0] * ROUNDS, [0.005] * ROUNDS, [-0.3] + [0.0] * ROUNDS],
    ids=["never used", "weight decay", "used once"],
)
def test_lion_keeps_them_within_one_step(count, gradients):
    moved = train(members("lion", count), gradients)
    assert (moved + sum(gradients)).abs().max() < 0.35


def test_lion_keeps_them_after_a_member_joins():
    group = members("lion", 3)
    before = train(group[:2], [0.0] * 5)
    assert (before + train(group, [0.0] * ROUNDS)).abs().max() < 0.7


def test_lion_does_not_undo_what_only_the_others_learned():
    group = members("lion", 3)
    for _ in range(ROUNDS):
        average(group, [torch.where(IDLE, 0.0, 1.0), *torch.ones(2, ELEMENTS)])
    assert train(group[:2], [0.0] * ROUNDS).abs().max() < 2


def test_lion_breaks_ties_in_no_direction():
    (peer,) = members("lion", 1)
    proposal = torch.tensor([1.0, -1.0])
    assert peer.combine([proposal, -proposal], [0.5, 0.5]).sum() == 0
