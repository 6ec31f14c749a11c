"""Plain `transformers` code, with which a report compares the learner's results and speed."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn

from murmura.node.commands.report.figures import Agreement
from murmura.protocols.run import RunSpec
from murmura.swarm.inputs.data.sequences import IGNORED, PADDING
from murmura.swarm.inputs.huggingface.causal_lm import PREFIX
from murmura.swarm.runtime.hosting.device import precision
from murmura.swarm.runtime.measuring import rate
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.learner import Learner


def agreement(learner: Learner, network: nn.Module, batch: Batch) -> Agreement:
    """Give the learner the weights of a network on the CPU, and compare their loss and gradient."""
    weights = {PREFIX + name: weight for name, weight in network.named_parameters()}
    with torch.no_grad():
        for name, weight in learner.named_parameters():
            weight.copy_(weights[name])
    learner.hosted.reset_gradient()
    loss = learner.passes.compute(batch, len(batch.x), gradient=True)
    expected = _loss(network, batch.x.long())
    expected.backward()
    distance = size = 0.0
    for name, view in learner.layout.views(learner.hosted.gradient()).items():
        gradient = weights[name].grad
        assert gradient is not None
        distance += float((view.cpu() - gradient).square().sum())
        size += float(gradient.square().sum())
    network.zero_grad()
    return Agreement(
        loss_error=_finite(abs(loss / expected.item() - 1)),
        gradient_error=_finite(math.sqrt(distance / size)),
    )


def steps_per_second(
    run: RunSpec,
    network: nn.Module,
    batch: Batch,
    device: torch.device,
    seconds: float,
    *,
    in_float16: bool = False,
) -> float:
    """Train as `Trainer` does, with fused AdamW and clipping, in the learner's precision."""
    network.to(device).train()
    optimizer = torch.optim.AdamW(network.parameters(), lr=run.optimizer.lr, fused=True)
    scaler = torch.GradScaler(device.type, enabled=in_float16)
    tokens = batch.x.long()

    def step() -> float:
        with torch.autocast(device.type, torch.float16) if in_float16 else precision(device):
            loss = _loss(network, tokens.to(device))
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(network.parameters(), run.optimizer.clip_norm)
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
        return float(loss.item())  # waits for the device

    return rate(step, seconds)


def _loss(network: nn.Module, tokens: Tensor) -> Any:
    labels = tokens.masked_fill(tokens == PADDING, IGNORED)
    return network(input_ids=tokens.clamp(min=0), labels=labels, use_cache=False).loss


def _finite(value: float) -> float | None:
    return value if math.isfinite(value) else None
