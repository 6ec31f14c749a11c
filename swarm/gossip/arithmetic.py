"""Variance-corrected averaging of flat models (arXiv:2404.04616), robust to Byzantine neighbours.

Averaging k unrelated models divides each tensor's variance by k, so signals fade layer by layer.
Each averaged tensor is therefore rescaled around its mean to the median or mean received variance.

Intentional differences from the authors' code:
- Their eps of 1e-4 is comparable to a layer's variance (2.4e-4 at width 4,096) and halves the
  correction. Ours is 1e-12 of the variance, and constant tensors (zero biases, unit norms) are skipped.
- They read the local variance after mixing. We read it before.
- One Byzantine peer can control their mean of received variances. We default to the median.

Memory passes: two over each received model on arrival (`moments`), two more when averaging (distance,
sum), and five over the local model. torch.var_mean is avoided: it took 19 ms against 2 ms for the
two passes (4M float32, one core).
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from murmura.protocols.errors import LocalProtocolError
from murmura.protocols.gossip.settings import GossipSpec
from murmura.swarm.gossip.table import Table
from murmura.swarm.runtime.hosting.progress import advance

EPS: Final = 1e-12
"""Relative to the target variance. Only keeps the ratio of two tiny values finite."""
ROUNDING: Final = {torch.float32: 2.0**-44, torch.float64: 2.0**-102}
"""Variance over squared mean below which a tensor's spread is only rounding error (4 ULP)."""
JUDGED_ELEMENTS: Final = 64
"""Smaller tensors do not count in `refused_rows`: their variance is a poor estimate."""
JUDGED_VARIANCE: Final = 1e-8
"""Tensors with a lower median variance, such as barely trained biases, do not count either."""
_BLOCK: Final = 1 << 15
"""Elements per block: 128 KiB of float32 stay in the L2 cache between operations."""


@dataclass(frozen=True, slots=True)
class Moments:
    """Mean and unbiased variance of each tensor of a table."""

    means: tuple[float, ...]
    variances: tuple[float, ...]
    """Exactly 0 for single-element tensors, and if the spread is only rounding error."""

    @property
    def finite(self) -> bool:
        """Whether all values are finite and no variance overflows."""
        return math.isfinite(sum(self.means)) and math.isfinite(sum(self.variances))


@dataclass(frozen=True, slots=True)
class Averaging:
    """The result of one averaging step."""

    refused: tuple[int, ...]
    """Rows of `received` that were left out."""
    scales: tuple[float, ...]
    """Scale factor per tensor; 1 if uncorrected. Approaches 1 as the models converge."""
    finite: bool


def moments(vector: Tensor, table: Table) -> Moments:
    """Return the moments of every tensor.

    Args:
      vector: (table.elements,) float32 or float64. Any values; infinite and NaN show in `finite`.
    """
    means = []
    variances = []
    scratch = torch.empty(min(_BLOCK, table.elements), dtype=vector.dtype)
    rounding = ROUNDING[vector.dtype]
    for start, end in table.bounds:
        tensor = vector[start:end]
        mean = float(tensor.sum()) / (end - start)
        means.append(mean)
        advance()
        if end - start == 1:
            variances.append(0.0)
            continue
        variance = _squares_around(tensor, mean, scratch) / (end - start - 1)
        variances.append(0.0 if variance <= rounding * mean * mean else variance)
    return Moments(tuple(means), tuple(variances))


def average_(
    own: Tensor,
    received: Sequence[Tensor],
    received_moments: Sequence[Moments],
    table: Table,
    spec: GossipSpec,
    *,
    base: Tensor | None = None,
    weights: Sequence[float] | None = None,
    work: Sequence[float] = (),
) -> Averaging:
    """Average the received models into our own, in place.

    With `base`, the pushed models (ours included) are averaged, and our update since is added on top.
    The next push then carries the newest batch in full, along with the neighbours' progress. Averaging
    the trained model would keep only `own_share` of that batch. The update is divided by each tensor's
    correction factor: a large factor means dissimilar models, for which the update is less useful.

    Args:
      own: (table.elements,) float32 or float64; finite.
      base: `own` as last pushed. Overwritten with the average, so that a second average before the
        next push does not count the first twice. None uses `own` itself, as in the paper.
      received: k >= 1 finite models like `own`, from distinct senders other than this peer.
      received_moments: The moments of each received model.
      weights: A screen's factor for each received model, in place of the variance check and the
        clipping here. 0 refuses a model, and less than 1 clips it.
      work: The weight of each received model relative to ours, in place of `own_share`.
    """
    if not received or len(received) != len(received_moments):
        raise LocalProtocolError("averaging takes at least one model, and the moments of each")
    own_variances = moments(own if base is None else base, table).variances
    variances = [moment.variances for moment in received_moments]
    if weights is None:
        refused = refused_rows(own_variances, variances, table, factor=spec.variance_factor)
    else:
        refused = tuple(row for row, weight in enumerate(weights) if not weight)
    if len(refused) == len(received):
        return Averaging(refused, (1.0,) * len(table.bounds), finite=True)
    shares = _shares(spec, len(received), refused, work)
    if base is None:
        return _average_(own, received, own_variances, variances, shares, weights, table, spec)
    own -= base  # holds the update in the meantime
    done = _average_(base, received, own_variances, variances, shares, weights, table, spec)
    for (start, end), scale in zip(table.bounds, done.scales, strict=True):
        torch.add(base[start:end], own[start:end], alpha=1.0 / scale, out=own[start:end])
    return done


def _average_(
    own: Tensor,
    received: Sequence[Tensor],
    own_variances: Sequence[float],
    variances: Sequence[Sequence[float]],
    shares: Mapping[int, float],
    screened: Sequence[float] | None,
    table: Table,
    spec: GossipSpec,
) -> Averaging:
    kept = list(shares)
    refused = tuple(row for row in range(len(received)) if row not in shares)
    models = [received[row] for row in kept]
    if screened is None:
        weights = clip_weights(own, models) if spec.clip else [1.0] * len(models)
        counted = [variances[row] for row in kept]
    else:
        weights = [screened[row] for row in kept]
        # A clipped model's variance would undo the clipping.
        counted = [variances[row] for row in kept if screened[row] == 1] or [own_variances]
    _mix_(own, models, [shares[row] * weight for row, weight in zip(kept, weights, strict=True)])
    mixed = moments(own, table)
    scales = [1.0] * len(table.bounds)
    if spec.correct:
        targets = target_variances(own_variances, counted, spec)
        scales = [scale_of(t, v) for t, v in zip(targets, mixed.variances, strict=True)]
        _rescale_(own, table, mixed.means, scales)
    return Averaging(refused, tuple(scales), finite=mixed.finite and math.isfinite(sum(scales)))


def _shares(
    spec: GossipSpec, received: int, refused: Sequence[int], work: Sequence[float]
) -> dict[int, float]:
    """Return each kept row's share of the average."""
    kept = [row for row in range(received) if row not in refused]
    if not work:
        return dict.fromkeys(kept, _share(spec, kept=len(kept), received=received))
    total = 1.0 + math.fsum(work[row] for row in kept)
    return {row: work[row] / total for row in kept}


def _share(spec: GossipSpec, *, kept: int, received: int) -> float:
    """Return the weight of each kept model. With a screen, ours gains from a refusal too."""
    if not spec.screen:
        return (1.0 - spec.own_share) / kept
    share = (1.0 - spec.own_share) / received
    return share / (spec.own_share + kept * share)


def refused_rows(
    own: Sequence[float],
    received: Sequence[Sequence[float]],
    table: Table,
    *,
    factor: float,
) -> tuple[int, ...]:
    """Return the models to exclude because a large tensor's variance is far from the median.

    The median includes our own model. With fewer than three models it is meaningless, so a single
    model is compared with ours and may differ by the square of the factor.
    """
    refused: set[int] = set()
    if not factor:
        return ()
    for column, (start, end) in enumerate(table.bounds):
        if end - start < JUDGED_ELEMENTS:
            continue
        values = [row[column] for row in received]
        alone = len(values) < 2
        middle = own[column] if alone else statistics.median([own[column], *values])
        limit = factor * factor if alone else factor
        if middle < JUDGED_VARIANCE:
            continue
        for row, value in enumerate(values):
            if not middle / limit <= value <= middle * limit:
                refused.add(row)
    return tuple(sorted(refused))


def clip_weights(own: Tensor, models: Sequence[Tensor]) -> list[float]:
    """Return the factors that clip each model's distance from ours to the median distance.

    Self-centred clipping (He, Karimireddy, Jaggi 2022, arXiv:2202.01545) with an adaptive radius.
    """
    lengths = [distance(own, model) for model in models]
    limit = statistics.median(lengths)
    return [1.0 if length <= limit else limit / length for length in lengths]


def target_variances(
    own: Sequence[float], received: Sequence[Sequence[float]], spec: GossipSpec
) -> list[float]:
    """Return each tensor's target variance."""
    if spec.target == "own":
        return list(own)
    columns = zip(*received, strict=True)
    if spec.target == "median":
        return [statistics.median(column) for column in columns]
    means = [math.fsum(column) / len(received) for column in columns]
    if spec.target == "mean":
        return means
    c = spec.own_share
    return [c * mine + (1 - c) * theirs for mine, theirs in zip(own, means, strict=True)]


def scale_of(target: float, variance: float) -> float:
    """Return the factor for a tensor's spread, or 1 if its variance or the target is 0.

    A target of 0 means that the neighbours have not trained a bias yet, so ours is kept.
    """
    if target <= 0.0 or variance <= 0.0:
        return 1.0
    eps = EPS * target
    return math.sqrt((target + eps) / (variance + eps))


def _mix_(own: Tensor, models: Sequence[Tensor], weights: Sequence[float]) -> None:
    """own <- own + sum of weight * (model - own), in place."""
    own_weight = 1.0 - math.fsum(weights)
    for start in range(0, own.numel(), _BLOCK):
        block = own[start : start + _BLOCK]
        block.mul_(own_weight)
        advance()
        for model, weight in zip(models, weights, strict=True):
            block.add_(model[start : start + _BLOCK], alpha=weight)


def _rescale_(
    vector: Tensor, table: Table, means: Sequence[float], scales: Sequence[float]
) -> None:
    """Scale each tensor around its mean, in place."""
    for (start, end), mean, scale in zip(table.bounds, means, scales, strict=True):
        if scale != 1.0:
            vector[start:end].mul_(scale).add_(mean * (1.0 - scale))


def _squares_around(tensor: Tensor, mean: float, scratch: Tensor) -> float:
    """Return the sum of (x - mean)^2. Blocks are added in double precision."""
    total = 0.0
    for start in range(0, tensor.numel(), _BLOCK):
        block = tensor[start : start + _BLOCK]
        difference = torch.sub(block, mean, out=scratch[: block.numel()])
        total += float(torch.dot(difference, difference))
    return total


def distance(a: Tensor, b: Tensor) -> float:
    """Return the Euclidean distance of two vectors, without allocating a third."""
    scratch = torch.empty(min(_BLOCK, a.numel()), dtype=a.dtype)
    total = 0.0
    for start in range(0, a.numel(), _BLOCK):
        block = a[start : start + _BLOCK]
        difference = torch.sub(block, b[start : start + _BLOCK], out=scratch[: block.numel()])
        total += float(torch.dot(difference, difference))
    return math.sqrt(total)
