import pytest
import torch

from murmura.protocols.averaging.sparse import BLOCK, KEPT
from murmura.swarm.averaging.sparse import TopK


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
