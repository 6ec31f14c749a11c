"""A script's own optimizer: the swarm copies its parameters, and it computes what it computes alone."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import nn

from murmura.swarm.runtime.hosting.torch_state import closure_problem
from murmura.swarm.training.script.attached import ScriptLearner

KINDS = sorted(
    (
        kind
        for kind in vars(torch.optim).values()
        if isinstance(kind, type)
        and issubclass(kind, torch.optim.Optimizer)
        and kind is not torch.optim.Optimizer
    ),
    key=lambda kind: kind.__name__,
)


def _module(kind: type[torch.optim.Optimizer]) -> nn.Module:
    """Return what this one can train: an embedding with sparse gradients, matrices alone, or anything."""
    torch.manual_seed(0)
    if kind.__name__ == "SparseAdam":
        return nn.Embedding(5, 3, sparse=True).double()
    return nn.Sequential(nn.Linear(3, 4, bias=False), nn.Linear(4, 2, bias=False)).double()


def _train(module: nn.Module, optimizer: torch.optim.Optimizer) -> None:
    for step in range(5):
        optimizer.zero_grad()
        x = (
            torch.tensor([step, 1])
            if isinstance(module, nn.Embedding)
            else torch.ones(2, 3).double() * step
        )
        module(x).square().sum().backward()
        optimizer.step()


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.__name__)
def test_every_optimizer_of_torch_goes_on_as_alone_or_is_refused(kind: Any) -> None:
    alone, ours = _module(kind), _module(kind)
    optimizer = kind(ours.parameters(), lr=0.01)
    if kind.__name__ == "LBFGS":
        assert closure_problem(optimizer) is not None
        return
    assert closure_problem(optimizer) is None
    learner = ScriptLearner(optimizer)
    for _ in range(
        2
    ):  # the second time with a state that begins anew, as after a neighbour's model was taken over
        _train(alone, kind(alone.parameters(), lr=0.01))
        _train(ours, optimizer)
        for own, other in zip(ours.parameters(), alone.parameters(), strict=True):
            torch.testing.assert_close(own, other, rtol=1e-12, atol=0.0)
        learner.copy_in()
        learner.replace_parameters(learner.flat.clone())
        learner.write_back()
