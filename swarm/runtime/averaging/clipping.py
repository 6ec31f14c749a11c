"""CenteredClip (arXiv:2012.10333): a Byzantine-robust mean of one chunk of a vector.

The centre v solves sum_i w_i min(1, tau / |x_i - v|) (x_i - v) = 0, so a vector farther away than
tau counts as if it were at that distance. Since v lies in the span of the vectors, the iteration
needs only their n x n inner products.

tau is the smallest radius around any vector that contains a majority. Among honest peers it exceeds
their distances from the mean, and the result is exactly the mean.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

_ITERATIONS_MAX: Final = 200
_CLOSE: Final = 1e-9
"""The iteration ends when no coefficient changes by more than this."""
_FAR: Final = 1e3
"""Vectors longer than this many median norms are shortened first, to keep the others' precision."""


@torch.no_grad()
def clipped_mean(
    vectors: Sequence[Tensor], weights: Sequence[float], out: Tensor, *, bounded: bool = False
) -> None:
    """Write the clipped mean of n vectors to `out`.

    Args:
      vectors: (m,) float32, finite.
      weights: capped at the upper median of the positive ones, because peers report their own.
      out: (m,) float32; none of the vectors.
      bounded: the weights are bounded already, and count in full. The centre and the radius still
        follow the majority, so a heavy vector moves the result by a bounded distance.
    """
    if min(weights) <= 0:
        vectors = [vector for vector, weight in zip(vectors, weights, strict=True) if weight > 0]
        weights = [weight for weight in weights if weight > 0]
    rows = torch.stack(list(vectors))
    if bounded:
        plain = np.divide(weights, sum(weights))
        if _are_close((rows @ rows.T).double().numpy(), plain):
            torch.mv(rows.T, torch.from_numpy(plain).float(), out=out)
            return
    whole = torch.tensor(weights, dtype=torch.float64)
    shares = whole.clamp(max=float(_upper_median(whole)))
    # Centre on a vector of median size, or a common offset would cost precision.
    sizes = torch.stack([torch.linalg.vector_norm(vector) for vector in vectors])
    about = vectors[int(sizes.argsort()[len(vectors) // 2])]
    rows.sub_(about)  # so the products of the quick test cannot be reused
    products = (rows @ rows.T).to(torch.float64)
    norms = products.diagonal().clamp(min=0).sqrt()
    if not bool(
        (norms <= _FAR * _upper_median(norms)).all()
    ):  # true of what is too large to be squared
        products = _shortened(rows)
    coefficients = _centre(products, shares)
    if bounded:
        coefficients = _reweighted(coefficients, shares, whole)
    torch.mv(rows.T, coefficients.to(torch.float32), out=out)
    out.add_(about)


def _shortened(rows: Tensor) -> Tensor:
    """Shorten the outliers in place, and return the inner products."""
    rows.nan_to_num_()
    norms = rows.norm(dim=1, dtype=torch.float64)
    longest = _FAR * _upper_median(norms)
    scale = torch.where(norms > longest, longest / norms.clamp(min=1e-300), 1.0)
    rows.mul_(scale.to(torch.float32)[:, None])
    return (rows @ rows.T).to(torch.float64)


def _centre(products: Tensor, shares: Tensor) -> Tensor:
    """Return the coefficients of the centre, from the inner products of the vectors: (n, n) and (n,) to (n,)."""
    squares = products.diagonal()
    between = (squares[:, None] + squares[None, :] - 2 * products).clamp(min=0).sqrt()
    reach = between.sort(dim=1).values[:, len(shares) // 2]
    tau, medoid = reach.min(dim=0)
    coefficients = torch.zeros_like(shares)
    coefficients[medoid] = 1.0
    for _ in range(_ITERATIONS_MAX):
        within = products @ coefficients
        away = (squares - 2 * within + coefficients @ within).clamp(min=0).sqrt()
        counted = shares * torch.where(away > tau, tau / away.clamp(min=1e-300), 1.0)
        following = counted / counted.sum()
        if float((following - coefficients).abs().max()) < _CLOSE:
            return following
        coefficients = following
    return coefficients


def _are_close(products: NDArray[np.float64], shares: NDArray[np.float64]) -> bool:
    """Tell whether all vectors are within tau of their mean: the usual case, which needs no iteration."""
    if not np.isfinite(products).all():
        return False
    squares = products.diagonal()
    within = products @ shares
    reach = np.sort(squares[:, None] + squares - 2 * products)[:, len(shares) // 2]
    return bool((squares - 2 * within + shares @ within).max() <= reach.min())


def _reweighted(centre: Tensor, shares: Tensor, weights: Tensor) -> Tensor:
    """Return the coefficients of the weighted mean of the vectors, each clipped about the centre.

    A vector with more work in it is longer, so its radius grows with the root of its extra weight.
    """
    clipped = centre / shares
    clipped = (clipped / clipped.max() * (weights / shares).sqrt()).clamp(max=1.0)
    moved = clipped * weights / weights.sum()
    return moved + centre * (1 - moved.sum())


def _upper_median(values: Tensor) -> Tensor:
    return values.sort().values[len(values) // 2]
