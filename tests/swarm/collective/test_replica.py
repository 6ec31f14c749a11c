"""What a peer has learned since the last average, in its next life: it counts once, whether others had it or not."""

from __future__ import annotations

import pytest
import torch

from murmura.protocols.collective.fragments import Schedule
from murmura.swarm.collective.replica.replica import Replica
from testkit.swarm.collective.collective_peers import RUN
from testkit.swarm.collective.replicas import SPEC, born

SCHEDULE = Schedule(SPEC.fragments, SPEC.local_steps, RUN.training.steps)


def again(before: Replica, *, settled: bool) -> Replica:
    """Return a peer that has loaded what another life of it has written."""
    replica = born()
    trained, tensors = before.learner.snapshot()
    replica.learner.load(tensors, trained=trained)
    replica.resume_local(SCHEDULE, 0, settled=settled)
    return replica


@pytest.mark.parametrize("others_had_it", [True, False])
def test_what_others_may_have_averaged_is_not_handed_in_twice(others_had_it: bool) -> None:
    before = born()
    for step in range(3):
        before.train(step)
    replica = again(before, settled=False)
    (fragment, *_) = replica.kept()
    version = SCHEDULE.next_due(0, 0)
    assert (replica.step, fragment.trained, fragment.may_count) == (3, 3, version)
    assert fragment.has_counted(version, has_ours=others_had_it) is others_had_it
    assert fragment.has_counted(version + 1, has_ours=False), "rather lost than counted twice"

    members = born()
    members.outer.parameters += 1.0  # what they have averaged meanwhile
    _, state = members.state(0)
    counted = replica.maybe_submitted[0][1] if others_had_it else None
    replica.adopt(0, state, members.histories[0], counted=counted)
    left = replica.outer_gradient(0)
    assert torch.allclose(
        left, torch.zeros(()) if others_had_it else before.outer_gradient(0), atol=1e-6
    )


def test_who_left_in_good_order_hands_in_all_of_it() -> None:
    before = born()
    before.train(0)
    (fragment, *_) = again(before, settled=True).kept()
    assert (fragment.trained, fragment.submitted, fragment.may_count) == (1, 0, 0)
    assert not fragment.has_counted(1000, has_ours=True)
