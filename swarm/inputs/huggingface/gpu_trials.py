"""Tests each faster form of a layer on the node's GPU, against the plain form on the CPU."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final, TypeAlias

import torch
import torch.nn.functional as F
from torch import Tensor

from murmura.swarm.inputs.huggingface.expert_batches import ExpertBatches
from murmura.swarm.inputs.huggingface.grouped import SortedRows
from murmura.swarm.runtime.hosting import device as devices
from murmura.swarm.runtime.hosting.memory import is_device_full
from murmura.swarm.runtime.hosting.scaled_rows import float16_linear

log = logging.getLogger(__name__)

Trial: TypeAlias = Callable[[Tensor, Tensor], Tensor]
"""Takes rows and a stack of matrices, and uses the faster form unless they are on the CPU."""

_WIDTH: Final = 64
_ROWS: Final = 48
_EXPERTS: Final = 4


def works(trial: Trial, device: torch.device) -> bool:
    """Compare the results of both passes, once in a process. May run out of memory."""
    name = trial.__name__.replace("_", " ")
    verdicts = devices.choice.verdicts
    if (name, device) not in verdicts:
        if problem := _problem(trial, device):
            log.warning("%s computes more slowly, without %s: %s", device, name, problem)
        verdicts[name, device] = not problem
    return verdicts[name, device]


def float16_products(rows: Tensor, stack: Tensor) -> Tensor:
    return F.linear(rows, stack[0]) if rows.is_cpu else float16_linear(rows, stack[0])


def fused_norms(rows: Tensor, stack: Tensor) -> Tensor:
    weight = stack[0, 0]
    if rows.is_cpu:
        return weight * rows * rows.square().mean(dim=1, keepdim=True).rsqrt()
    return F.rms_norm(_as_in_training(rows), weight.shape, _as_in_training(weight), 0.0)


def batched_experts(rows: Tensor, stack: Tensor) -> Tensor:
    chosen = (torch.arange(_ROWS) % 7).clamp(max=_EXPERTS - 2)  # uneven, and the last is unused
    if rows.is_cpu:
        return (rows[:, None] @ stack[chosen])[:, 0]
    plain = SortedRows(chosen[:, None].to(rows.device), _EXPERTS)
    batches = ExpertBatches(plain, _WIDTH**2, scales_rows=False)
    return batches.unsorted(batches.product(_as_in_training(rows)[batches.tokens], stack))


def _as_in_training(x: Tensor) -> Tensor:
    return x.to(devices.tensor_core_dtype(x.device) or x.dtype)


def _problem(trial: Trial, device: torch.device) -> str:
    try:
        found = _results(trial, device)
    except RuntimeError as failure:
        if is_device_full(failure):
            raise
        return str(failure).strip().partition("\n")[0] or type(failure).__name__
    error = devices.relative_error(found, _results(trial, torch.device("cpu")))
    return "" if error <= devices.ERROR_MAX else f"the results are {error:.0%} off the CPU's"


@torch.enable_grad()
def _results(trial: Trial, device: torch.device) -> list[Tensor]:
    generator = torch.Generator().manual_seed(0)
    shapes = (_ROWS, _WIDTH), (_EXPERTS, _WIDTH, _WIDTH)
    inputs = [torch.randn(each, generator=generator).to(device).requires_grad_() for each in shapes]
    y = trial(*inputs).float()
    return [each.detach().cpu() for each in (y, *torch.autograd.grad(y, inputs, y.detach()))]
