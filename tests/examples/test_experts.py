"""The examples on experts do what examples/README.md reports."""

import itertools

import pytest
import torch
import torch.nn.functional as F

from murmura.swarm.results.expert_library.merging import merge_nearest
from testkit.swarm.expert_library.library import Members, rows_of
from tests.examples.loading import example

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    return Members(tmp_path_factory.mktemp("model"))


def test_the_closed_form_is_the_mean_marginal_gain_over_all_orders():
    gains, values = torch.randn(4, 5), torch.zeros(4)
    orders = list(itertools.permutations(range(4)))
    for order in map(list, orders):
        worth = gains[order].clamp(min=0).cummax(0).values.mean(1)
        values[order] += worth.diff(prepend=torch.zeros(1)) / len(orders)
    torch.testing.assert_close(example("experts/shapley").shapley_values(gains), values)


def test_twins_have_alike_shapley_values_and_noise_has_next_to_none(members):
    twins, single = [members.expert(0, member) for member in (0, 1)], members.expert(1)
    library = members.library(*twins, single, members.noise(single.key))
    samples = torch.cat([rows_of(subject, 16) for subject in (0, 1)])
    one, other, alone, noise = example("experts/shapley").value_experts(library, samples).values()
    assert one == pytest.approx(other, rel=0.1)
    assert alone > 1.5 * one
    assert noise < 0.05 * alone  # on some samples, it beats an untrained base model by chance


def test_distilling_beats_merging_once(members):
    experts = [members.expert(subject) for subject in range(4)]
    public, test = (torch.cat([rows_of(s, seed=seed) for s in range(4)]) for seed in (8, 9))
    student = example("experts/distil").distil(members.library(*experts), public)
    assert members.loss(student, test) < members.loss(*merge_nearest(experts, 1), test)


def test_merged_prototypes_equal_central_ones():
    prototypes, (x, y) = example("experts/prototypes"), example("experts/diffusion").digits()
    parts = y[:1400].argsort().tensor_split([100, 450, 1000])
    merged = prototypes.merge(prototypes.teach(x[rows], y[rows]) for rows in parts)
    for label, key in prototypes.teach(x[:1400], y[:1400]).items():
        torch.testing.assert_close(merged[label].mean, key.mean)
    assert (prototypes.classify(merged, x[1400:]) == y[1400:]).float().mean() > 0.8


def test_diffusion_experts_match_pooled_training_and_a_withdrawn_digit_vanishes():
    torch.manual_seed(0)
    diffusion = example("experts/diffusion")
    x, y = diffusion.digits()
    experts = [diffusion.Expert(x[:1400][y[:1400] == digit]) for digit in range(10)]
    pooled = diffusion.Expert(x[:1400], steps=6000)
    noisy, t, flow = diffusion.noised(x[1400:].repeat(8, 1))
    routed = F.mse_loss(diffusion.routed_flow(experts, noisy, t), flow)

    def zeros_drawn(experts):
        nearest = torch.cdist(diffusion.draw(experts, 500), x).argmin(1)
        return (y[nearest] == 0).float().mean()

    assert routed <= 1.05 * F.mse_loss(pooled(noisy, t), flow)
    assert zeros_drawn(experts) > 0.05
    assert zeros_drawn(experts[1:]) < 0.01
