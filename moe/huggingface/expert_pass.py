"""The passes of one call through a host's experts. Shapes: R rows, P choices of them, C width.

The rows are sorted by expert once, so that only the matrix products are per expert.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final, cast

import torch
from torch import Tensor

from murmura.moe.huggingface.grouped_experts import apply_experts
from murmura.moe.huggingface.model import GatedExpert
from murmura.moe.huggingface.rows import Result, Rows
from murmura.protocols.moe.layer_calls import SKIPPED
from murmura.swarm.runtime.hosting.device import precision, send
from murmura.swarm.runtime.hosting.finite import require_finite
from murmura.swarm.runtime.hosting.module import HostedModule

_GRAPH_BYTES: Final = 16 * 1024
"""Autograd's records of one expert, however few its rows."""


@dataclass(frozen=True, slots=True)
class _Graph:
    x: Tensor
    y: Tensor
    versions: list[int]


class ExpertPass:
    """`experts` are by their index, on the device of the results. Both passes raise NonFiniteError."""

    def __init__(self, experts: Mapping[int, HostedModule], rows: Rows) -> None:
        self.experts = experts
        self.row_count = len(rows.x)
        self._k = rows.choices.size(1)
        device = next(iter(experts.values())).device
        chosen, slots = rows.choices.flatten().sort(stable=True)
        is_used = chosen != SKIPPED
        indices, counts = chosen[is_used].unique_consecutive(return_counts=True)  # type: ignore[no-untyped-call]
        self._counts: dict[int, int] = dict(zip(indices.tolist(), counts.tolist(), strict=True))
        self._slots = send(slots[is_used], device)  # (P,)
        self._rows = self._slots // self._k
        self._weights = send(rows.weights.detach(), device).flatten()[self._slots, None]
        self._x = rows.x.detach().to(device).index_select(0, self._rows)  # (P, C)
        self._graph: _Graph | None = None

    def kept_bytes(self, hidden: int) -> int:
        """Bound the memory that `forward` keeps, for gated experts of this hidden size."""
        choices, width = self._x.shape
        weights = 0 if self._x.is_cpu else 2 * 3 * width * hidden  # autocast's copies
        return 4 * choices * (3 * width + 4 * hidden) + len(self.experts) * (_GRAPH_BYTES + weights)

    def forward(self, *, keeps: bool) -> Result:
        with torch.set_grad_enabled(keeps):
            graph = self._take_graph()
        self._graph = graph if keeps else None
        y = self._by_row(graph.y.detach() * self._weights)
        require_finite(y)
        return Result(y)

    @torch.enable_grad()
    def backward(self, grad_y: Tensor) -> tuple[Result, dict[int, Sequence[Tensor]]]:
        """Also return the gradients of the parameters of each expert that has rows."""
        graph = self._take_graph()
        grad_y = grad_y.to(self._x.device).index_select(0, self._rows)
        inputs = [graph.x, *(weight for i in self._counts for weight in self.experts[i].weights)]
        gradients = iter(torch.autograd.grad(graph.y, inputs, grad_y * self._weights))
        grad_x = self._by_row(next(gradients))
        grad_weights = grad_x.new_zeros(self.row_count * self._k)
        grad_weights[self._slots] = grad_y.mul_(graph.y.detach()).sum(dim=1)
        require_finite(grad_x, grad_weights)
        result = Result(grad_x, grad_weights.view(-1, self._k).cpu())
        return result, {i: [next(gradients) for _ in self.experts[i].weights] for i in self._counts}

    def _take_graph(self) -> _Graph:
        """Recompute it if an expert has changed: a spot check expects the gradient of one state."""
        kept, self._graph = self._graph, None
        versions = [self.experts[index].version for index in self._counts]
        if kept is not None and kept.versions == versions:
            return kept
        modules = [cast("GatedExpert", self.experts[index].module) for index in self._counts]
        x = self._x.detach().requires_grad_()
        with precision(x.device):
            y = apply_experts(modules, x, list(self._counts.values())) if modules else x
        return _Graph(x, y.float(), versions)

    def _by_row(self, values: Tensor) -> Tensor:
        return values.new_zeros(self.row_count, values.size(1)).index_add_(0, self._rows, values)
