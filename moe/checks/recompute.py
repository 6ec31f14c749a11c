"""Compares sampled responses with what an expert's states compute. Runs on the compute thread."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from murmura.moe.calls.samples import Sample
from murmura.protocols.moe.checks.standing import Verdict
from murmura.swarm.runtime.hosting.module import HostedModule

_FAR: Final = 0.15
"""Tolerance relative to the result's norm. A host that computes in bfloat16 is within 0.02, and
the typical error of 4-bit rows takes 0.1.
"""
_NEGLIGIBLE: Final = 1e-6
"""Relative to the input. Devices disagree on the tails of activation functions."""


@dataclass(frozen=True, slots=True)
class _Reference:
    y: Tensor
    """Before any weights."""
    values: Tensor


def judge(
    hosted: HostedModule, states: Sequence[Mapping[str, Tensor]], samples: Sequence[Sample]
) -> list[Verdict]:
    """Return a verdict for each sample. The states are loaded into `hosted` in turn."""
    references: list[dict[int, _Reference]] = [{} for _ in samples]
    for state in states:
        hosted.load(state)
        for sample, by_version in zip(samples, references, strict=True):
            by_version[hosted.version] = _recompute(hosted, sample)
    return list(map(_verdict, samples, references))


def is_far(answer: Tensor, before: Tensor, after: Tensor, slack: float = 0.0) -> bool:
    """Return whether no state between the two snapshots could have produced this result."""
    if answer.shape != before.shape:
        return True
    moved = _norm(after - before)
    size = max(_norm(before), _norm(after))
    off = min(_norm(answer - before), _norm(answer - after))
    return not off <= 2 * moved + _FAR * size + slack  # true of NaN as well


@torch.enable_grad()
def _recompute(hosted: HostedModule, sample: Sample) -> _Reference:
    x = sample.x.detach().to(hosted.device).requires_grad_()
    values = y = hosted.module(x)
    if sample.grad_y is not None:
        (values,) = torch.autograd.grad(y, x, sample.grad_y.to(y))
    values = values.detach().cpu()
    if sample.weights is not None:
        values = values * sample.weights[:, None]
    return _Reference(y.detach().cpu(), values)


def _verdict(sample: Sample, references: Mapping[int, _Reference]) -> Verdict:
    sent = sample.x if sample.grad_y is None else sample.grad_y
    slack = sample.rounding + _NEGLIGIBLE * _norm(sent)
    if any(_matches(sample, reference, slack) for reference in references.values()):
        return Verdict.RIGHT
    if all(version in references for version in sample.versions):
        return Verdict.WRONG
    first, last = min(references), max(references)
    is_between = all(first <= version <= last for version in sample.versions)
    ends = references[first].values, references[last].values
    return Verdict.WRONG if is_between and is_far(sample.values, *ends, slack) else Verdict.UNCLEAR


def _matches(sample: Sample, reference: _Reference, slack: float) -> bool:
    if is_far(sample.values, reference.values, reference.values, slack):
        return False
    if sample.grad_y is None or sample.grad_weights is None:
        return True
    terms = sample.grad_y * reference.y
    sums = terms.sum(dim=1)
    # The terms may cancel, while the rounding errors of y, which are spread over its row, do not.
    spread = _norm(sample.grad_y.norm(dim=1) * reference.y.norm(dim=1)) / math.sqrt(terms.shape[1])
    return not is_far(sample.grad_weights, sums, sums, _FAR * max(_norm(terms), spread))


def _norm(tensor: Tensor) -> float:
    return float(tensor.double().norm())
