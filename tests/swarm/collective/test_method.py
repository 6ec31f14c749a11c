"""An outer method other than DiLoCo, behind the holder."""

import pytest
import torch

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.methods.base import OuterMethod
from murmura.swarm.collective.methods.diloco import Outer
from murmura.swarm.collective.replica.history import History
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.hosting.errors import NonFiniteError
from murmura.swarm.runtime.hosting.finite import require_finite
from testkit.swarm.collective.replicas import born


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
    replica = Replica(born().learner, CollectiveSpec(recipe="pretraining"), method)
    replica.train(0)
    return replica


def apply(replica, mean):
    replica.apply(0, mean, History(version=1), overlapped=True, last=False)


def test_its_vectors_are_fetched_and_checkpointed():
    donor, joiner, restarted = trained(), trained(), trained()
    apply(donor, donor.propose(0))
    joiner.adopt(0, donor.state(0)[1], donor.histories[0])
    restarted.load(donor.whole()[1], donor.histories)
    assert donor.outer.votes.any()
    for replica in (joiner, restarted):
        torch.testing.assert_close(replica.outer.vectors(), donor.outer.vectors(), rtol=0, atol=0)


def test_only_rounds_that_count_are_settled():
    replica = trained()
    replica.propose(0)  # missed
    with pytest.raises(NonFiniteError):
        apply(replica, replica.propose(0) * torch.nan)
    assert replica.outer.settled == 0
    apply(replica, replica.propose(0))
    assert replica.outer.settled == 1


@pytest.mark.parametrize("counted", [True, False])
def test_work_in_a_missed_round_counts_once(counted):
    replica, donor = trained(), trained()
    gradient, proposal = replica.outer_gradient(0), replica.propose(0)
    apply(donor, proposal)
    replica.adopt(0, donor.state(0)[1], donor.histories[0], counted=proposal if counted else None)
    assert replica.outer.settled == counted
    torch.testing.assert_close(replica.outer_gradient(0), gradient * (not counted))


@pytest.mark.parametrize("method", [Outer, Signs])
def test_steps_during_a_round_are_kept_for_the_next(method):
    replica = trained(method)
    gradient, proposal = replica.outer_gradient(0), replica.propose(0)
    replica.train(1)
    during = replica.outer_gradient(0) - gradient
    apply(replica, proposal / 2)
    assert during.any()
    torch.testing.assert_close(replica.outer_gradient(0), during)
