"""Muon (Jordan et al., 2024) on a flat parameter vector, with Adam for all but the hidden matrices."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

import torch
from torch import Tensor, nn

from murmura.protocols.run.optimizer import MuonSpec
from murmura.swarm.runtime.hosting.flat import FlatLayout, Piece, zeros_like
from murmura.swarm.runtime.hosting.progress import advance
from murmura.swarm.runtime.hosting.token_tables import HEADS, embedding_names

_POLYNOMIALS: Final = (
    (8.0172, -22.941, 16.6113),
    (3.6119, -2.6521, 0.5123),
    (2.661, -1.9451, 0.4357),
)
"""Each is the minimax odd quintic for the range that the previous one leaves (the method of
arXiv:2505.16932). Together they map [0.01, 1] to [0.72, 1.28] in three iterations instead of five."""
STACK_ELEMENTS: Final = 1 << 20
"""Small matrices of one shape are processed together, up to this size."""


def orthogonalize(matrices: Tensor) -> Tensor:
    """Move the singular values of (count, rows, columns) close to 1, with rows <= columns.

    This is the Newton-Schulz iteration in the input's precision; most CPUs only emulate bfloat16.
    """
    x: Tensor = matrices / torch.linalg.matrix_norm(matrices, keepdim=True).clamp(min=1e-12)
    for index, (a, b, c) in enumerate(_POLYNOMIALS):
        gram = torch.bmm(x, x.mT)
        if index == 0:  # its norm is a tighter bound on the largest singular value
            bound = torch.linalg.matrix_norm(gram, keepdim=True).clamp(min=1e-12)
            x = x.div_(bound.sqrt())
            gram = gram.div_(bound)
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


def update_scale(shape: Sequence[int]) -> float:
    """Return the multiple of the rate for a matrix (rows, columns)."""
    return math.sqrt(max(1.0, shape[0] / shape[1]))


class FlatMuon:
    """Matrix products round differently between machines, so replicas do not stay bit-identical."""

    def __init__(self, spec: MuonSpec, parameters: Tensor, module: nn.Module) -> None:
        self._spec = spec
        self._parameters = parameters
        self._exp_avg = zeros_like(parameters)
        self._adam: dict[float, list[Piece]] = defaultdict(list)
        """By their multiple of the rate."""
        embeddings = embedding_names(module)
        by_shape: dict[tuple[int, ...], list[Piece]] = defaultdict(list)
        for piece in FlatLayout.of(module).pieces:
            is_stacked = len(piece.shape) == 3 and ".experts." in piece.name
            if piece.name in embeddings:
                self._adam[spec.embedding_scale].append(piece)
            elif spec.expert_scale and (is_stacked or getattr(module, "is_expert", False)):
                self._adam[spec.expert_scale].append(piece)
            elif spec.experts and is_stacked:
                by_shape[tuple(sorted(piece.shape[1:]))] += _each_expert(piece)
            elif len(piece.shape) != 2 or piece.name.endswith(HEADS):
                self._adam[spec.head_scale].append(piece)
            else:
                by_shape[tuple(sorted(piece.shape))].append(piece)
        shapes = {piece.name: piece.shape for pieces in self._adam.values() for piece in pieces}
        of_adam = FlatLayout(shapes)
        self.second_moments = of_adam.views(zeros_like(parameters[: of_adam.elements]))
        """By name, for the parameters that use Adam. Muon has none."""
        self._stacks: list[list[Piece]] = []
        for shape, pieces in by_shape.items():
            count = max(1, STACK_ELEMENTS // math.prod(shape))
            self._stacks += [pieces[at : at + count] for at in range(0, len(pieces), count)]

    def vectors(self) -> Mapping[str, Tensor]:
        return {"exp_avg": self._exp_avg}

    def scalars(self) -> Mapping[str, Tensor]:
        return {}

    @torch.no_grad()
    def apply(self, gradient: Tensor, *, rate: float, step: int) -> None:
        spec = self._spec
        for stack in self._stacks:
            advance()
            for piece in stack:
                span = slice(piece.start, piece.end)
                self._exp_avg[span].lerp_(gradient[span], 1.0 - spec.momentum)
            nesterov = _stacked(gradient, stack).lerp_(
                _stacked(self._exp_avg, stack), spec.momentum
            )
            updates = orthogonalize(nesterov)
            for piece, update in zip(stack, updates, strict=True):
                weights = _wide(self._parameters, piece).mul_(1.0 - rate * spec.weight_decay)
                weights.sub_(update, alpha=rate * update_scale(piece.shape))
        for scale, pieces in self._adam.items():
            advance()
            self._apply_adam(gradient, pieces, rate * scale, step)

    def _apply_adam(self, gradient: Tensor, pieces: list[Piece], rate: float, step: int) -> None:
        """One pass over the memory. `torch.optim` has the same kernel, but imports the compiler."""
        parameters, gradients, exp_avgs = (
            [vector[piece.start : piece.end] for piece in pieces]
            for vector in (self._parameters, gradient, self._exp_avg)
        )
        count = torch.full((), step + 1, dtype=torch.float32, device=gradient.device)
        torch._fused_adamw_(
            parameters,
            gradients,
            exp_avgs,
            [self.second_moments[piece.name].view(-1) for piece in pieces],
            [],
            [count] * len(pieces),
            lr=rate,
            beta1=self._spec.momentum,
            beta2=self._spec.beta2,
            eps=self._spec.eps,
            weight_decay=0.0,
            amsgrad=False,
            maximize=False,
        )


def _each_expert(piece: Piece) -> list[Piece]:
    size = math.prod(piece.shape[1:])
    starts = range(piece.start, piece.end, size)
    return [Piece(piece.name, piece.shape[1:], start, start + size) for start in starts]


def _stacked(vector: Tensor, pieces: list[Piece]) -> Tensor:
    return torch.stack([_wide(vector, piece) for piece in pieces])


def _wide(vector: Tensor, piece: Piece) -> Tensor:
    """Return a view of one matrix, transposed if it has more rows than columns."""
    matrix = vector[piece.start : piece.end].view(piece.shape)
    return matrix.T if piece.shape[0] > piece.shape[1] else matrix
