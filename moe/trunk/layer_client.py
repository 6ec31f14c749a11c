"""Applies a layer's experts, wherever they are. Blocks, so it is not for the event loop.

A row goes once to each host that has one of its experts. The router's choice is final: a pass waits
until a failed host's experts are adopted, so the nodes compute what the exported model does.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from typing import Final

import torch
import trio
from torch import Tensor

from murmura.moe.calls.layer_calls import Exchange, LayerCalls
from murmura.moe.huggingface.layer import Ticket, Tickets
from murmura.moe.huggingface.rows import Result, Rows
from murmura.moe.trunk.layer import LayerStats
from murmura.protocols.ids import PeerID
from murmura.protocols.moe.layer_calls import BackwardPass, LayerCall, Microbatch
from murmura.swarm.runtime.hosting.device import send
from murmura.swarm.runtime.hosting.errors import NonFiniteError, StepInterruptedError
from murmura.swarm.runtime.hosting.finite import largest, largest_of
from murmura.swarm.runtime.hosting.module import GRADIENT_MAX
from murmura.swarm.runtime.hosting.progress import advance, check_interrupt, mark_waiting

_RETRY_S: Final = 0.2


@dataclass(slots=True)
class _Pass:
    layer: int
    rows: Rows
    versions: dict[int, int]
    """Of the experts in the forward pass, by their index."""
    tickets: Tickets | None
    microbatch: Microbatch | None = None
    """None in a forward pass."""


class LayerClient:
    """Results are NaN if the model has diverged.

    Raises BridgeClosedError, StepInterruptedError, torch.OutOfMemoryError.
    """

    def __init__(self, calls: LayerCalls) -> None:
        self._calls = calls
        self._bridge = calls.peer.bridge
        self.rows_max = calls.local.codec.rows_max
        self.stats = [LayerStats() for _ in calls.local.uids]
        self.is_leaving = False
        """Set it to abandon a pass that has to wait."""
        self.waiting_for = ""
        """Names a host whose refusal holds up a pass. Any thread may read it."""

    def forward(
        self, layer: int, rows: Rows, tickets: Tickets | None = None
    ) -> tuple[Tensor, dict[int, int]]:
        """Return the weighted sum of the outputs (R, C), and the `versions` for `backward`.

        Args:
          tickets: is filled for `backward`. Hosts keep nothing without it.
        """
        loads = self.stats[layer].loads
        counts = rows.choices.flatten().bincount().tolist()
        for uid, count in zip(self._calls.local.uids[layer], counts, strict=False):
            loads[uid] = loads.get(uid, 0) + count
        work = _Pass(layer, rows, {}, tickets if self._calls.local.keeps_activations else None)
        return self._complete(work)[0], work.versions

    def backward(
        self,
        layer: int,
        rows: Rows,
        versions: dict[int, int],
        microbatch: Microbatch,
        tickets: Tickets | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Train the experts, and return the gradients of `rows.x` and `rows.weights`."""
        return self._complete(_Pass(layer, rows, versions, tickets, microbatch))

    def _complete(self, work: _Pass) -> tuple[Tensor, Tensor]:
        values = torch.zeros_like(work.rows.x)
        grad_weights = torch.zeros_like(work.rows.weights)
        try:
            for index, result in self._results(work):
                values.index_add_(0, send(index, values.device), result.values)
                if result.grad_weights is not None:
                    grad_weights.index_add_(0, index, result.grad_weights)
        except NonFiniteError:
            values.fill_(math.nan)
        return values, grad_weights

    def _results(self, work: _Pass) -> Iterator[tuple[Tensor, Result]]:
        """Yield the hosts' results with the indices of their rows. Raises NonFiniteError."""
        rows = work.rows
        on_device = [each for each in (rows.x, rows.grad_y) if each is not None]
        sizes = largest(rows.weights), largest_of(on_device)
        if not all(size <= GRADIENT_MAX for size in sizes):  # hosts would blame us
            raise NonFiniteError("the trunk has diverged")
        pending = set(rows.choices.flatten().tolist())
        while True:
            shares = list(self._divide(work, pending))
            self._bridge.call(self._calls.run, [exchange for _, exchange in shares])
            for index, exchange in shares:
                if exchange.error is not None:
                    raise exchange.error
                if exchange.result is not None:
                    advance()
                    if exchange.call.keep and work.tickets is not None:
                        key = _share(exchange.host, pending.intersection(exchange.call.experts))
                        work.tickets[key] = Ticket(exchange.ticket, exchange.wires)
                    pending -= set(exchange.call.experts)
                    work.versions.update(zip(exchange.call.experts, exchange.versions, strict=True))
                    yield index, exchange.result
            refusal = next((each.refusal for _, each in shares if each.refusal), "")
            if refusal or not pending:
                self.waiting_for = refusal and f"experts of layer {work.layer}: {refusal}"
            if not pending:
                return
            self._pause()

    def _divide(self, work: _Pass, pending: set[int]) -> Iterator[tuple[Tensor, Exchange]]:
        for host, generations in self._bridge.call(self._calls.hosts, work.layer).items():
            if not (wanted := list(pending & generations.keys())):
                continue
            backward = None
            ticket = Ticket()
            if work.microbatch is not None:
                versions = tuple(work.versions.get(expert, 0) for expert in generations)
                backward = BackwardPass(work.microbatch, versions)
                ticket = (work.tickets or {}).pop(_share(host, wanted), ticket)
            call = LayerCall(
                work.layer,
                tuple(generations),
                tuple(generations.values()),
                backward,
                keep=backward is None and work.tickets is not None,
                ticket=ticket.number,
            )
            index, rows = work.rows.restricted(torch.isin(work.rows.choices, torch.tensor(wanted)))
            yield index, Exchange(host, call, rows, wires=ticket.wires)

    def _pause(self) -> None:
        if self.is_leaving:
            raise StepInterruptedError("interrupted: this node is leaving")
        check_interrupt()
        mark_waiting()
        self._bridge.call(trio.sleep, _RETRY_S)


def _share(host: PeerID, experts: Iterable[int]) -> Hashable:
    """Identify the rows of a call, which change if experts move between the two passes."""
    return host, frozenset(experts)
