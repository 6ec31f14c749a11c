import pytest
import torch

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.methods.layout import Fragments
from murmura.swarm.runtime.hosting.flat import FlatLayout
from testkit.swarm.example_methods import load_example

BLOCK, KEPT, TopK, SparseLoCo = map(
    load_example("sparseloco_method").get, ("BLOCK", "KEPT", "TopK", "SparseLoCo")
)


def drawn(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize("elements", [1, 10, BLOCK, 2 * BLOCK + 100])
def test_the_largest_values_of_each_block_arrive_and_are_not_rounded_twice(elements):
    values = drawn(elements)
    sent = TopK().rounded(values)
    for block, arrived in zip(values.split(BLOCK), sent.split(BLOCK), strict=True):
        largest = block.abs().topk(min(KEPT, len(block))).indices.sort().values
        assert torch.equal(arrived.nonzero()[:, 0], largest)
        assert torch.equal(arrived[largest].sign(), block[largest].sign())
        assert float(arrived.abs().sum()) == pytest.approx(float(block[largest].abs().sum()), 0.01)
    assert torch.equal(TopK().rounded(sent), sent)


@pytest.mark.parametrize("members", [2, 3, 8, 30, 65])
def test_a_mean_keeps_every_members_values(members):
    mean = torch.stack([TopK().rounded(row) for row in drawn(members, 2 * BLOCK)]).mean(0)
    codec = TopK().of_means(members)
    assert (codec.decode(codec.encode(mean), len(mean)) - mean).norm() < 0.05 * mean.norm()


def test_zeros_stay_zeros():
    assert not TopK().rounded(torch.zeros(100)).any()
    assert not TopK().of_means(3).rounded(torch.zeros(100)).any()


def test_a_value_is_averaged_over_its_senders():
    proposals = torch.tensor([[2.0, 2.0, 0], [0, 6.0, 0], [0, 0, 0], [0, 0, 0]])
    combined = SparseLoCo.combine(None, list(proposals), [0.25] * 4)
    torch.testing.assert_close(combined, torch.tensor([2.0, 4.0, 0.0]) / 4**0.5)


def test_a_light_member_does_not_get_a_full_weight_where_it_alone_sends():
    heavy, light = SparseLoCo.combine(None, list(torch.eye(2)), [0.95, 0.05])
    assert float(light / heavy) == pytest.approx(0.1)


@pytest.mark.parametrize("has_mean", [True, False])
def test_the_residual_loses_what_was_sent_and_part_of_what_others_sent(has_mean):
    fragments = Fragments(FlatLayout({"weight": (BLOCK,)}), [["weight"]])
    method, gradient = SparseLoCo(CollectiveSpec(), fragments, torch.zeros(BLOCK)), drawn(BLOCK)
    proposal = method.propose(0, gradient)
    if has_mean:  # otherwise the peer learns from a fetched state that its proposal counted
        method.step(0, torch.ones(BLOCK))
    method.settle(0, proposal)
    expected = torch.where(proposal != 0, gradient - proposal, gradient - 0.5 * has_mean)
    torch.testing.assert_close(method.residual, expected)
