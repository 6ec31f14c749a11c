"""A small training script that attaches to a run."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

import murmura
from murmura.node.commands.script.attach import Attachment, attach
from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.optimizer import Strategy, attached_run
from murmura.protocols.run import RunSpec
from murmura.swarm.training.script.identity import attached_spec, trained_and_frozen
from testkit.node.script.scripts import play

STEPS = 24
TOGETHER = murmura.DiLoCo(
    local_steps=8, outer_rate=0.7, outer_momentum=0.5, peers_to_start=2, gather_ceiling_s=60.0
)


def make_model(seed: int, dtype: torch.dtype = torch.float32) -> nn.Module:
    generator = torch.Generator().manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 1))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.copy_(torch.randn(parameter.shape, generator=generator) / 2)
    return model.to(dtype)


def run_of(model: nn.Module, strategy: Strategy = TOGETHER, steps: int | None = STEPS) -> RunSpec:
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    spec = attached_spec(*trained_and_frozen(model, optimizer))
    return attached_run("test", spec, strategy, steps=steps)


def train(model: nn.Module, optimizer: Any, *, steps: int = 1, seed: int = 0) -> None:
    generator = torch.Generator().manual_seed(seed)
    dtype = next(model.parameters()).dtype
    for _ in range(steps):
        x = torch.randn(16, 4, generator=generator).to(dtype)
        optimizer.zero_grad()
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()


def until_finished(model: nn.Module, optimizer: Any, attached: Attachment, seed: int) -> None:
    for step in range(10 * STEPS):
        if attached.finished:
            return
        train(model, optimizer, seed=seed * 1000 + step)


def script(
    model: nn.Module, seed: int, kind: Callable[..., torch.optim.Optimizer] = torch.optim.SGD
) -> Callable[[Swarm], list[Tensor]]:
    def body(swarm: Swarm) -> list[Tensor]:
        optimizer = kind(model.parameters(), lr=0.05)
        with attach(optimizer, swarm, model=model) as attached:
            until_finished(model, optimizer, attached, seed)
            assert attached.finished
        assert not attached.is_here
        return [parameter.detach().clone() for parameter in model.parameters()]

    return body


def alone(folder: Path, body: Callable[[Swarm, nn.Module], None]) -> None:
    model = make_model(1)
    play(folder, run_of(model, murmura.DiLoCo()), lambda swarm: body(swarm, model))
