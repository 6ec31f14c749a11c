"""Benchmarks an expert, for `murmura bench` and to limit how many a node hosts. Imports torch."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Final

import torch

from murmura.moe.trunk.architecture import architecture_of
from murmura.protocols.moe.settings import MoeSpec, grids_of, sizes_of
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.hosting.device import find_device
from murmura.swarm.runtime.hosting.module import HostedModule
from murmura.swarm.runtime.measuring import Measured, rate

ROWS: Final = 256
"""Rows per call: a few samples' worth, as gates typically send."""


def measure(run: RunSpec, path: str, seconds: float, device: str = "cpu") -> Iterator[Measured]:
    """Yield one expert's training speed in rows per second, with its optimizer. Needs no data."""
    device = find_device(device)
    passes_s = 1 / rows_per_s(run, seconds / 2, device)
    hosted = _first_expert(run, device)
    gradient = torch.randn_like(hosted.flat)
    step_s = 1 / rate(lambda: hosted.apply(gradient, rate=0.0), seconds / 2)
    yield Measured("one expert", 1 / (passes_s + step_s / _step_rows(run)), "rows/s")


def rows_per_s(run: RunSpec, seconds: float, device: str = "cpu") -> float:
    """Measure one expert's forward and backward rows per second, for `seconds` on this thread."""
    hosted = _first_expert(run, device)
    x = torch.randn(ROWS, sizes_of(run).width).to(hosted.flat.dtype)

    def call() -> object:
        leaf = x.to(device, copy=True).requires_grad_()
        y = hosted.module(leaf)
        return hosted.differentiate(y, torch.ones_like(y), [leaf], count=1)

    return ROWS * rate(call, seconds)


def experts_in_a_second(run: RunSpec, rows_per_s: float) -> int:
    """Return how many experts (at least 1) can step once a second, each on its share of one batch."""
    return max(1, int(rows_per_s / _step_rows(run)))


def _first_expert(run: RunSpec, device: str) -> HostedModule:
    expert = architecture_of(run).build_expert(next(grids_of(run)[0].uids()))
    return HostedModule(expert, run.optimizer, device=device)


def _step_rows(run: RunSpec) -> float:
    spec = run.settings(MoeSpec)
    return max(1.0, run.training.batch * run.model.context * spec.k / math.prod(spec.grid))
