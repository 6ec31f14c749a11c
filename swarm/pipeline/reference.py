"""Single-process training of the same model on the same batches: the baseline for the swarm.

It is deliberately independent. It shares the model, data and schedule with the swarm, but none of the code for stages,
accumulation, averaging, clipping and optimizer steps. It uses torch's own AdamW and clipping.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TypeAlias

import torch
from torch import Tensor

from murmura.protocols.pipeline.settings import pipeline_of
from murmura.protocols.run import AdamWSpec, RunSpec
from murmura.swarm.inputs.data.sequences import Sampler, TokenBatch
from murmura.swarm.inputs.kinds.models.registry import build_stage
from murmura.swarm.inputs.models.contract import StageModule
from murmura.swarm.pipeline.stage.objective import stage_objective
from murmura.swarm.runtime.hosting.schedule import is_decayed, learning_rate

_RowLosses: TypeAlias = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True, slots=True)
class ReferenceResult:
    """The result of single-process training."""

    losses: tuple[float, ...]
    """Mean training loss of each step, before it was applied, nats per token."""
    held_out: dict[int, float]
    """Optimizer steps applied -> validation loss. It always includes 0 and the last step."""
    parameters: dict[str, Tensor]
    tokens_per_second: float
    """Training throughput, excluding evaluation."""


def train_reference(
    run: RunSpec, dataset: Sampler, *, on_step: Callable[[int, float], None] | None = None
) -> ReferenceResult:
    """Train for `training.steps` steps.

    Args:
      on_step: Called with the steps done and the last training loss.
    """
    pipeline = pipeline_of(run)
    model = build_stage(pipeline.model, 1, 0, run.seed)
    optimizer = _optimizer(model, pipeline.optimizer)
    row_losses = stage_objective(run, model).losses
    losses: list[float] = []
    held_out = {0: held_out_loss(model, run, dataset)}
    train_s = 0.0
    for step in range(pipeline.steps):
        began_s = time.perf_counter()
        losses.append(_train_step(model, row_losses, optimizer, run, dataset, step))
        train_s += time.perf_counter() - began_s
        every = pipeline.evaluate_every
        if step + 1 == pipeline.steps or (every and (step + 1) % every == 0):
            held_out[step + 1] = held_out_loss(model, run, dataset)
        if on_step is not None:
            on_step(step + 1, losses[-1])
    tokens = pipeline.steps * pipeline.microbatches * pipeline.samples * pipeline.model.context
    parameters = {name: parameter.detach().clone() for name, parameter in _trained(model)}
    return ReferenceResult(tuple(losses), held_out, parameters, tokens / train_s)


@torch.no_grad()
def held_out_loss(model: StageModule, run: RunSpec, dataset: Sampler) -> float:
    """Return the mean validation loss in nats per token."""
    count = pipeline_of(run).evaluation_microbatches
    row_losses = stage_objective(run, model).losses
    return (
        sum(_loss(row_losses, dataset.held_out_batch(index)).item() for index in range(count))
        / count
    )


def parameter_difference(found: Mapping[str, Tensor], reference: Mapping[str, Tensor]) -> float:
    """Return the largest relative error of any tensor: the norm of its difference divided by the reference's norm."""
    if found.keys() != reference.keys():
        raise ValueError("the two sets of parameters have different names")
    return max(_relative_difference(found[name], tensor) for name, tensor in reference.items())


def _relative_difference(found: Tensor, reference: Tensor) -> float:
    found = found.double()
    reference = reference.double()
    return float(torch.linalg.vector_norm(found - reference) / torch.linalg.vector_norm(reference))


def _train_step(
    model: StageModule,
    row_losses: _RowLosses,
    optimizer: torch.optim.Optimizer,
    run: RunSpec,
    dataset: Sampler,
    step: int,
) -> float:
    pipeline = pipeline_of(run)
    count = pipeline.microbatches
    for group in optimizer.param_groups:
        group["lr"] = learning_rate(pipeline.optimizer, step=step, steps=pipeline.steps)
    optimizer.zero_grad()
    total = 0.0
    for index in range(count):
        loss = _loss(row_losses, dataset.training_batch(step, index))
        (loss / count).backward()  # type: ignore[no-untyped-call]
        total += loss.item()
    _clip(model, pipeline.optimizer.clip_norm)
    optimizer.step()
    return total / count


@torch.no_grad()
def _clip(model: StageModule, clip_norm: float) -> None:
    """As torch.nn.utils.clip_grad_norm_, without the 1e-6 it adds to the norm: that alone would differ by 1e-6."""
    gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
    norm = torch.nn.utils.get_total_norm(gradients)
    if 0.0 < clip_norm < norm:
        for gradient in gradients:
            gradient *= clip_norm / norm


def _loss(row_losses: _RowLosses, batch: TokenBatch) -> Tensor:
    dtype = getattr(torch, batch.spec.dtype)
    inputs = torch.frombuffer(batch.inputs, dtype=dtype).view(batch.spec.shape)  # (B, T)
    targets = torch.frombuffer(batch.targets, dtype=dtype).view(batch.spec.shape)
    return row_losses(inputs, targets).mean()


def _trained(model: StageModule) -> list[tuple[str, torch.nn.Parameter]]:
    return [(name, p) for name, p in model.named_parameters() if p.requires_grad]


def _optimizer(model: StageModule, spec: AdamWSpec) -> torch.optim.AdamW:
    named = _trained(model)
    decayed = [parameter for name, parameter in named if is_decayed(name, parameter.shape)]
    others = [parameter for name, parameter in named if not is_decayed(name, parameter.shape)]
    groups = [
        {"params": decayed, "weight_decay": spec.weight_decay},
        {"params": others, "weight_decay": 0.0},
    ]
    return torch.optim.AdamW(groups, lr=spec.lr, betas=(spec.beta1, spec.beta2), eps=spec.eps)
