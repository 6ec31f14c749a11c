"""An outer method other than DiLoCo, behind the holder."""

import pytest
import torch

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.holder import History, Holder
from murmura.swarm.collective.method import OuterMethod
from murmura.swarm.collective.outer import Outer
from murmura.swarm.hosting.errors import NonFiniteError
from murmura.swarm.hosting.finite import require_finite
from tests.swarm.collective.test_holder import born


class Signs(OuterMethod):
    def __init__(self, *arguments):
        super().__init__(*arguments)
        self.votes = torch.zeros_like(self.parameters)
        self.settled = 0

    def vectors(self):
        return super().vectors() | {"votes": self.votes}

    def propose(self, fragment, gradient):
        return gradient.sign()

    def settle(self, fragment, proposal):
        self.settled += 1

    def step(self, fragment, mean, **_):
        require_finite(mean)
        self.votes += mean
        self.parameters -= 0.01 * mean


def trained(method=Signs):
    holder = Holder(born().learner, CollectiveSpec(recipe="pretraining"), method)
    holder.train(0)
    return holder


def apply(holder, mean):
    holder.apply(0, mean, History(version=1), overlapped=True, last=False)


def test_its_vectors_are_fetched_and_checkpointed():
    donor, joiner, restarted = trained(), trained(), trained()
    apply(donor, donor.propose(0))
    joiner.adopt(0, donor.state(0)[1], donor.histories[0])
    restarted.load(donor.whole()[1], donor.histories)
    assert donor.outer.votes.any()
    for holder in (joiner, restarted):
        torch.testing.assert_close(holder.outer.vectors(), donor.outer.vectors(), rtol=0, atol=0)


def test_only_rounds_that_count_are_settled():
    holder = trained()
    holder.propose(0)  # missed
    with pytest.raises(NonFiniteError):
        apply(holder, holder.propose(0) * torch.nan)
    assert holder.outer.settled == 0
    apply(holder, holder.propose(0))
    assert holder.outer.settled == 1


@pytest.mark.parametrize("counted", [True, False])
def test_work_in_a_missed_round_counts_once(counted):
    holder, donor = trained(), trained()
    gradient, proposal = holder.outer_gradient(0), holder.propose(0)
    apply(donor, proposal)
    holder.adopt(0, donor.state(0)[1], donor.histories[0], counted=proposal if counted else None)
    assert holder.outer.settled == counted
    torch.testing.assert_close(holder.outer_gradient(0), gradient * (not counted))


@pytest.mark.parametrize("method", [Outer, Signs])
def test_steps_during_a_round_are_kept_for_the_next(method):
    holder = trained(method)
    gradient, proposal = holder.outer_gradient(0), holder.propose(0)
    holder.train(1)
    during = holder.outer_gradient(0) - gradient
    apply(holder, proposal / 2)
    assert during.any()
    torch.testing.assert_close(holder.outer_gradient(0), during)
