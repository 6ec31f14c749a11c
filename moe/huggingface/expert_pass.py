"""The passes of one call through a host's experts. Shapes: R rows, P choices of them, C width.

The rows are sorted by expert once, so that only the matrix products are per expert.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

import torch
from torch import Tensor

from murmura.moe.huggingface.rows import Result, Rows
from murmura.protocols.moe.layer_calls import SKIPPED
from murmura.swarm.hosting.device import precision
from murmura.swarm.hosting.finite import require_finite
from murmura.swarm.hosting.module import HostedModule

_GRAPH_BYTES: Final = 16 * 1024
"""Autograd's records of one expert, however few its rows."""


@dataclass(frozen=True, slots=True)
class _Graph:
    x: Tensor
    y: Tensor
    version: int


class ExpertPass:
    """`experts` are by their index, on one device. Both passes raise NonFiniteError."""

    def __init__(self, experts: Mapping[int, HostedModule], rows: Rows) -> None:
        self.experts = experts
        self.row_count = len(rows.x)
        self._k = rows.choices.size(1)
        device = next(iter(experts.values())).device
        chosen, slots = rows.choices.flatten().sort(stable=True)
        is_used = chosen != SKIPPED
        indices, counts = chosen[is_used].unique_consecutive(return_counts=True)  # type: ignore[no-untyped-call]
        self._counts: dict[int, int] = dict(zip(indices.tolist(), counts.tolist(), strict=True))
        self._slots = slots[is_used].to(device)  # (P,)
        self._rows = self._slots // self._k
        self._weights = rows.weights.detach().to(device).flatten()[self._slots, None]
        self._x = rows.x.detach().to(device).index_select(0, self._rows)  # (P, C)
        self._graphs: dict[int, _Graph] = {}

    def kept_bytes(self, hidden: int) -> int:
        """Bound the memory that `forward` keeps, for gated experts of this hidden size."""
        choices, width = self._x.shape
        weights = 0 if self._x.is_cpu else 2 * 3 * width * hidden  # autocast's copies
        return 4 * choices * (3 * width + 4 * hidden) + len(self.experts) * (_GRAPH_BYTES + weights)

    def forward(self, *, keeps: bool) -> Result:
        with torch.set_grad_enabled(keeps):
            graphs = self._current_graphs()
        self._graphs = graphs if keeps else {}
        y = self._by_row(self._joined([graph.y for graph in graphs.values()]).mul_(self._weights))
        require_finite(y)
        return Result(y.cpu())

    @torch.enable_grad()
    def backward(self, grad_y: Tensor) -> tuple[Result, dict[int, Sequence[Tensor]]]:
        """Also return the gradients of the parameters of each expert that has rows."""
        graphs = self._current_graphs()
        self._graphs = {}
        grad_y = grad_y.to(self._x.device).index_select(0, self._rows)
        outputs = [graph.y for graph in graphs.values()]
        inputs = [graph.x for graph in graphs.values()]
        inputs += [weight for index in graphs for weight in self.experts[index].weights]
        weighted = self._by_expert(grad_y * self._weights)
        gradients = iter(torch.autograd.grad(outputs, inputs, weighted) if graphs else ())
        grad_x = self._by_row(self._joined([next(gradients) for _ in graphs]))
        grad_weights = grad_x.new_zeros(self.row_count * self._k)
        grad_weights[self._slots] = self._joined(outputs).mul_(grad_y).sum(dim=1)
        require_finite(grad_x, grad_weights)
        result = Result(grad_x.cpu(), grad_weights.view(-1, self._k).cpu())
        return result, {i: [next(gradients) for _ in self.experts[i].weights] for i in graphs}

    def _current_graphs(self) -> dict[int, _Graph]:
        """Recompute an expert that has changed: a spot check expects the gradient of one state."""
        graphs = {}
        with precision(self._x.device):
            for index, rows in zip(self._counts, self._by_expert(self._x), strict=True):
                expert = self.experts[index]
                graph = self._graphs.get(index)
                if graph is None or graph.version != expert.version:
                    x = rows.detach().requires_grad_()
                    graph = _Graph(x, expert.module(x).float(), expert.version)
                graphs[index] = graph
        return graphs

    def _by_expert(self, values: Tensor) -> Sequence[Tensor]:
        return values.split_with_sizes(list(self._counts.values()))

    @torch.no_grad()
    def _joined(self, parts: list[Tensor]) -> Tensor:
        return torch.cat(parts or [self._x])

    def _by_row(self, values: Tensor) -> Tensor:
        return values.new_zeros(self.row_count, values.size(1)).index_add_(0, self._rows, values)
