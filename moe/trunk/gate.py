"""Gates that route inputs to experts. They score grid coordinates, so large grids are cheap.

Shapes: R rows, C width, S_i size of dimension i, N candidate experts.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Final, get_args

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from murmura.protocols.moe.settings import COSINE_WIDTH, Router, Scores

_TEMPERATURE: Final = 0.3


class Gate(nn.Module, ABC):
    """An expert's score is the sum of its coordinates' scores. The beam search relies on this.

    Args:
      noise: Standard deviation of the noise added to scores in training mode.
      generator: RNG for the noise. None uses torch's default.
    """

    def __init__(
        self, sizes: Sequence[int], *, noise: float, generator: torch.Generator | None
    ) -> None:
        super().__init__()
        self.sizes = tuple(sizes)
        self.noise = noise
        self.generator = generator

    def forward(self, x: Tensor) -> tuple[Tensor, ...]:
        """Map rows (R, C) to a score for each coordinate: one (R, S_i) for each dimension."""
        scores = self.coordinate_scores(x)  # (R, sum of S_i)
        if self.training and self.noise:
            noise = torch.randn(scores.shape, dtype=scores.dtype, generator=self.generator)
            scores = scores + self.noise * noise.to(scores.device)
        return tuple(torch.split(scores, list(self.sizes), dim=1))

    @abstractmethod
    def coordinate_scores(self, x: Tensor) -> Tensor:
        """Map rows (R, C) to the scores of all coordinates, (R, sum of S_i), without noise."""

    def weights(
        self, coordinates: Sequence[Tensor], scores: Tensor, used: Tensor, k: int
    ) -> Tensor:
        """Return the weight of each expert's output, (R, N): a softmax over the experts in use.

        Args:
          coordinates: what `forward` returned.
          scores: (R, N), their sums.
          used: (R, N) bool.
          k: experts that are chosen for a row.
        """
        return scores.masked_fill(~used, -torch.inf).softmax(dim=1)


class ProductKeyGate(Gate):
    """A coordinate's score is a linear function of the input (arXiv:2002.04013)."""

    def __init__(
        self,
        width: int,
        sizes: Sequence[int],
        *,
        noise: float = 0.0,
        generator: torch.Generator | None = None,
    ) -> None:
        super().__init__(sizes, noise=noise, generator=generator)
        self.keys = nn.Linear(width, sum(self.sizes), bias=False)

    def coordinate_scores(self, x: Tensor) -> Tensor:
        scores: Tensor = self.keys(x)
        return scores


class CosineGate(ProductKeyGate):
    """A coordinate's score is a low-dimensional cosine similarity divided by a learned temperature.

    Unlike a dot product, a cosine does not pull the inputs towards the experts' keys.
    """

    def __init__(
        self,
        width: int,
        sizes: Sequence[int],
        *,
        noise: float = 0.0,
        generator: torch.Generator | None = None,
    ) -> None:
        super().__init__(width, sizes, noise=noise, generator=generator)
        self.project = nn.Linear(width, COSINE_WIDTH, bias=False)
        self.keys = nn.Linear(COSINE_WIDTH, sum(self.sizes), bias=False)
        self.log_temperature = nn.Parameter(torch.tensor([math.log(_TEMPERATURE)]))

    def coordinate_scores(self, x: Tensor) -> Tensor:
        direction = F.normalize(self.project(x), dim=1)  # (R, 16)
        keys = F.normalize(self.keys.weight, dim=1)  # (sum of S_i, 16)
        return direction @ keys.T / self.log_temperature.exp()


class XMoeGate(Gate):
    """X-MoE (arXiv:2204.09179): score(expert) = cos(projected input, expert's embedding) / temperature.

    An expert's embedding is the concatenation of one unit vector per coordinate. All embeddings
    then have the same norm, so the cosine is exactly a sum over coordinates. This follows the
    paper; torchscale neither normalizes the input nor has a temperature.

    Unlike in `CosineGate`, the learned temperature affects only the weights. Scores use the initial
    one, so the load-balancing loss cannot be lowered by flattening them.
    """

    def __init__(
        self,
        width: int,
        sizes: Sequence[int],
        *,
        noise: float = 0.0,
        generator: torch.Generator | None = None,
    ) -> None:
        super().__init__(sizes, noise=noise, generator=generator)
        part = COSINE_WIDTH // len(self.sizes)
        self.project = nn.Linear(width, part * len(self.sizes), bias=False)
        self.embeddings = nn.Parameter(F.normalize(torch.randn(sum(self.sizes), part), dim=1))
        self.log_temperature = nn.Parameter(torch.tensor([math.log(_TEMPERATURE)]))

    def coordinate_scores(self, x: Tensor) -> Tensor:
        dimensions = len(self.sizes)
        directions = F.normalize(self.project(x), dim=1).chunk(dimensions, dim=1)
        embeddings = torch.split(F.normalize(self.embeddings, dim=1), list(self.sizes))
        products = [d @ e.T for d, e in zip(directions, embeddings, strict=True)]  # (R, S_i)
        return torch.cat(products, dim=1) / (math.sqrt(dimensions) * _TEMPERATURE)

    def weights(
        self, coordinates: Sequence[Tensor], scores: Tensor, used: Tensor, k: int
    ) -> Tensor:
        """With k = 1, the softmax covers the whole grid, so that the gate still has a gradient."""
        scale = _TEMPERATURE / self.log_temperature.exp()
        logits = scores * scale.to(scores)
        if k > 1:
            return super().weights(coordinates, logits, used, k)
        # The softmax's denominator over a grid is the product of those over its dimensions.
        log_total = torch.stack([(of * scale).logsumexp(dim=1) for of in coordinates]).sum(dim=0)
        return (logits - log_total[:, None].to(scores)).exp() * used


def gate_class(router: Router, scores: Scores) -> type[ProductKeyGate | XMoeGate]:
    """Return the gate of a router. Raises ValueError."""
    if router not in get_args(Router):
        raise ValueError(f"router must be one of {', '.join(get_args(Router))}, not {router!r}")
    if router == "x-moe":
        return XMoeGate
    return CosineGate if scores == "cosine" else ProductKeyGate


def expert_scores(scores: Sequence[Tensor], places: Tensor) -> Tensor:
    """Return the score of each expert for each row, (R, N).

    Args:
      scores: (R, S_i) for each dimension i.
      places: (N, dimensions) int64.
    """
    return torch.stack([of.index_select(1, places[:, i]) for i, of in enumerate(scores)]).sum(0)


def balance_loss(scores: Tensor, chosen: Tensor) -> Tensor:
    """Return the scalar load-balancing loss: 1 for uniform use, up to N if one expert gets all rows.

    N * sum over experts of (fraction of choices) * (mean probability), as in the Switch Transformer
    (arXiv:2101.03961). Only the probabilities have a gradient.

    Args:
      scores: (R, N).
      chosen: (R, k) int64, columns of `scores`.
    """
    count = scores.shape[1]
    shares = torch.bincount(chosen.flatten(), minlength=count).to(scores.dtype) / chosen.numel()
    return count * (shares * scores.softmax(dim=1).mean(dim=0)).sum()
