"""The module that replaces the library's `mlp.experts`. Shapes: R rows, C width."""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import replace
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor, nn

from murmura.moe.huggingface.overlap import current_microbatch, waiting
from murmura.moe.huggingface.rows import Rows
from murmura.protocols.moe.layer_calls import Microbatch

Tickets: TypeAlias = dict[Hashable, int]
"""A client's notes on the hosts that have kept a forward pass."""


class Client(Protocol):
    """See `moe.layer_client`."""

    rows_max: int

    def forward(
        self, layer: int, rows: Rows, tickets: Tickets | None
    ) -> tuple[Tensor, dict[int, int]]: ...
    def backward(
        self,
        layer: int,
        rows: Rows,
        versions: dict[int, int],
        microbatch: Microbatch,
        tickets: Tickets | None,
    ) -> tuple[Tensor, Tensor]: ...


class RemoteLayer(nn.Module):
    """Has no parameters. Backward passes must run in `overlap.Overlap`."""

    def __init__(self, client: Client, index: int) -> None:
        super().__init__()
        self.client = client
        self.index = index

    def __deepcopy__(self, memo: dict[int, Any]) -> RemoteLayer:
        return RemoteLayer(self.client, self.index)

    def forward(self, x: Tensor, choices: Tensor, weights: Tensor) -> Tensor:
        """Return the weighted sum (R, C) of the outputs of each row's chosen experts (R, k)."""
        # Calls stay on the CPU, also in the graph. Autograd has one thread per GPU: if it waited
        # for answers, an expert on the same GPU could never compute its own backward pass.
        tensors = (choices.cpu(), weights.cpu().float(), x.cpu().float())
        parts = zip(*(torch.split(each, self.client.rows_max) for each in tensors), strict=True)
        outputs = [_Call.apply(self, len(x), *part) for part in parts]  # type: ignore[no-untyped-call]
        return torch.cat(outputs).to(x)


class _Call(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, layer: RemoteLayer, total_rows: int, choices: Tensor, weights: Tensor, x: Tensor
    ) -> Tensor:
        ctx.layer = layer
        ctx.share = len(x) / total_rows
        ctx.tickets = {} if any(ctx.needs_input_grad) else None
        ctx.save_for_backward(choices, weights, x)
        with waiting():
            y, ctx.versions = layer.client.forward(
                layer.index, Rows(choices, weights, x), ctx.tickets
            )
        return y

    @staticmethod
    def backward(ctx: Any, grad_y: Tensor) -> tuple[Tensor | None, ...]:
        choices, weights, x = ctx.saved_tensors
        microbatch = current_microbatch()
        microbatch = replace(microbatch, sequences=ctx.share * microbatch.sequences)
        with waiting():
            grad_x, grad_weights = ctx.layer.client.backward(
                ctx.layer.index,
                Rows(choices, weights, x, grad_y),
                ctx.versions,
                microbatch,
                ctx.tickets,
            )
        return None, None, None, grad_weights, grad_x
