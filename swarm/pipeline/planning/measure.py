"""Measures this machine's throughput for `murmura bench` and for placement. Imports torch."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.frames import TensorSpec
from murmura.protocols.pipeline.settings import PipelineSpec, pipeline_of
from murmura.protocols.run import RunSpec
from murmura.swarm.pipeline.stage.model import HostedStage, open_stage
from murmura.swarm.pipeline.transfer.shapes import input_spec, target_spec
from murmura.swarm.runtime import arithmetic
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.measuring import Measured, rate

_STEPS: Final = 2
"""The first step allocates the optimizer's state."""
_SPARE_BYTES: Final = 1 << 40
"""One microbatch's activations fit on any machine that can hold the stage."""


def measure(run: RunSpec, path: str, seconds: float, *, device: str = "auto") -> Iterator[Measured]:
    """Yield each stage's samples per second, including forward passes, backward passes and optimizer steps.

    It needs no data. Raises DeviceError.
    """
    pipeline = pipeline_of(run)
    for stage in range(pipeline.stages):
        hosted = open_stage(run, stage, device, _SPARE_BYTES)
        is_warm = hosted.device.type == "cpu"  # a GPU loads its kernels in the first call
        microbatch_s = 1 / rate(_microbatch(hosted), seconds / pipeline.stages, is_warm=is_warm)
        if pipeline.rehearsal:
            microbatch_s *= 1 + pipeline.rehearsal.work_tokens(staged=True) / pipeline.model.context
        step_s = min(_step_s(hosted) for _ in range(_STEPS))
        del hosted  # two stages may not fit
        each_s = microbatch_s + step_s / pipeline.microbatches
        yield Measured(f"stage {stage}", pipeline.samples / each_s, "samples/s")


async def rating(run: RunSpec, stage: int | None, compute: ComputeThread) -> float:
    """Return the FLOP/s by which the leader places this node, or 0 if it need not.

    Args:
      stage: The stage that the node has chosen.
    """
    table = run.settings(PipelineSpec)
    if not (table.hosts_wanted or (stage is None and table.speeds)):
        return 0.0
    return await compute.run_own(arithmetic.matmul_flops, compute.device)


def _step_s(hosted: HostedStage) -> float:
    began_s = time.perf_counter()
    hosted.apply_step(hosted.gradient() / 2, clip_scale=1.0, step=hosted.version)
    return time.perf_counter() - began_s


def _microbatch(hosted: HostedStage) -> Callable[[], object]:
    """Return a function that runs one microbatch's forward and backward passes at a stage."""
    run = hosted.run
    stage = hosted.stage
    length = run.objective.staged_parts * run.model.context * (pipeline_of(run).packed_samples or 1)
    x = _random(input_spec(run, stage, 1, length))
    if hosted.is_last:
        targets = _random(target_spec(run, 1, length))
        if run.has_examples:
            targets[:, 0].view(torch.float32).fill_(targets.size(1))
        return lambda: hosted.loss(x, targets, count=True)
    grad_y = torch.zeros_like(hosted.forward(x))

    def both() -> object:
        hosted.forward(x, key=0)
        return hosted.backward(x, grad_y, count=True, key=0)

    return both


def _random(spec: TensorSpec) -> Tensor:
    if spec.dtype in ("uint8", "int32"):
        return torch.randint(0, 256, spec.shape, dtype=getattr(torch, spec.dtype))
    return torch.randn(spec.shape, dtype=getattr(torch, spec.dtype))
