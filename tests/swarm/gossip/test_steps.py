"""When a member that shares a run's work validates."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from murmura.protocols.gossip.events import Assignment
from murmura.swarm.gossip.steps import Steps
from tests.swarm.gossip.runs import RUN


@pytest.mark.parametrize("life", [3, 50])
@pytest.mark.parametrize(("samples", "expected"), [(8, [10, 20, 30, 40]), (4, [20, 40])])
def test_restarts_do_not_postpone_validation(life, samples, expected):
    run = replace(RUN, training=replace(RUN.training, steps=50, evaluate_every=10))
    validated = []
    for step in range(50):
        if step % life == 0:
            steps = Steps(SimpleNamespace(run=run, source=None), None, None)
        share = Assignment(positions=(0,) * samples, upcoming=(), progress=step, lr_scale=1.0)
        if steps._completes_interval(share):
            validated.append(step + 1)
    assert validated == expected
