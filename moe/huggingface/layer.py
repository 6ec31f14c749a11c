"""The module that replaces the library's `mlp.experts`. Shapes: R rows, C width."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol, TypeAlias

import torch
from torch import Tensor, nn

from murmura.moe.huggingface.overlap import current_microbatch, waiting
from murmura.moe.huggingface.rows import Rows
from murmura.protocols.moe.layer_calls import Microbatch
from murmura.swarm.runtime.calls import WireTensor


@dataclass(frozen=True, slots=True)
class Ticket:
    """A client's note on one host's share of a forward pass."""

    number: int = 0
    """0 if the host has not kept the pass."""
    wires: Sequence[WireTensor] = ()
    """The rows as they were sent, which need not be encoded again."""


Tickets: TypeAlias = dict[Hashable, Ticket]


class Client(Protocol):
    """See `moe.trunk.layer_client`."""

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
        tensors = (choices.cpu(), weights.cpu().float(), x.float())
        outputs = []
        for part in zip(
            *(torch.split(each, self.client.rows_max) for each in tensors), strict=True
        ):
            handed: list[Tensor] = []
            link = _Call.apply(self, len(x), handed, *part)  # type: ignore[no-untyped-call]
            outputs.append(_Output.apply(handed, link))  # type: ignore[no-untyped-call]
        return torch.cat(outputs).to(x)


class _Call(torch.autograd.Function):
    """Its output is a placeholder on the CPU, so that its backward pass runs on the caller's thread.

    Autograd has one thread per GPU: if that waited for answers, an expert on the same GPU could never
    compute its own backward pass. y and grad_y stay on their device, and pass through `handed`.
    """

    @staticmethod
    def forward(
        ctx: Any,
        layer: RemoteLayer,
        total_rows: int,
        handed: list[Tensor],
        choices: Tensor,
        weights: Tensor,
        x: Tensor,
    ) -> Tensor:
        ctx.layer = layer
        ctx.handed = handed
        ctx.share = len(x) / total_rows
        ctx.tickets = {} if any(ctx.needs_input_grad) else None
        ctx.save_for_backward(choices, weights, x)
        with waiting():
            y, ctx.versions = layer.client.forward(
                layer.index, Rows(choices, weights, x), ctx.tickets
            )
        handed.append(y)
        return weights.new_zeros(())

    @staticmethod
    def backward(ctx: Any, grad_link: Tensor) -> tuple[Tensor | None, ...]:
        choices, weights, x = ctx.saved_tensors
        microbatch = current_microbatch()
        microbatch = replace(microbatch, sequences=ctx.share * microbatch.sequences)
        with waiting():
            grad_x, grad_weights = ctx.layer.client.backward(
                ctx.layer.index,
                Rows(choices, weights, x, ctx.handed.pop()),
                ctx.versions,
                microbatch,
                ctx.tickets,
            )
        return None, None, None, None, grad_weights, grad_x


class _Output(torch.autograd.Function):
    """Turns the placeholder of a `_Call` into its y."""

    @staticmethod
    def forward(ctx: Any, handed: list[Tensor], link: Tensor) -> Tensor:
        ctx.handed = handed
        return handed.pop()

    @staticmethod
    def backward(ctx: Any, grad_y: Tensor) -> tuple[Tensor | None, ...]:
        ctx.handed.append(grad_y)
        return None, torch.zeros((), dtype=torch.float32, device="cpu")
