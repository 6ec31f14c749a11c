"""Makes one node's experts compute wrongly, as a failing device would, in both kinds of mixture.

A fault affects the node's own trainer and its experts' training too. It ends with the mode's restart.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from types import SimpleNamespace
from typing import Any, Final

import torch
from torch import Tensor

from murmura.moe.calls.server import Expert, ExpertServer
from murmura.moe.placement.placing import ExpertPlacing


def _unchanged(values: Tensor) -> Tensor:
    return values


def _with_noise(values: Tensor) -> Tensor:
    scale = values.detach().square().mean(dim=-1, keepdim=True).sqrt()
    return values + 0.3 * scale * torch.randn_like(values)


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    y: Callable[[Tensor], Tensor] = _unchanged
    grad_y: Callable[[Tensor], Tensor] = _unchanged
    """Changes the gradients of the input and of the parameters."""
    grad_x: Callable[[Tensor], Tensor] = _unchanged
    has_one_expert: bool = False
    in_bfloat16: bool = False


FAULTS: Final = {
    "negated gradient": Fault(grad_y=torch.neg),
    "no backward pass": Fault(grad_y=torch.zeros_like),
    "skipped expert": Fault(y=lambda y: 0 * y, has_one_expert=True),
    "30% noise": Fault(grad_x=_with_noise),
    "huge gradient": Fault(grad_x=lambda grad: 1e6 * torch.randn_like(grad)),
}
BFLOAT16: Final = Fault(in_bfloat16=True)
"""Honest: what a recent GPU computes."""


def inject(server: ExpertServer, fault: Fault) -> Callable[[], None]:
    """Apply a fault to the present and future experts, and return a function that repairs it."""
    put = server.put

    def put_faulty(expert: Expert) -> None:
        apply(expert, fault)
        put(expert)

    def repair() -> None:
        vars(server).pop("put", None)
        for expert in server.experts.values():
            vars(expert.hosted.module).pop("forward", None)

    for uid in sorted(server.experts)[: 1 if fault.has_one_expert else None]:
        apply(server.experts[uid], fault)
    if not fault.has_one_expert:
        vars(server)["put"] = put_faulty
    return repair


def apply(expert: Expert, fault: Fault) -> None:
    module = expert.hosted.module
    vars(module)["is_plain"] = False
    module.forward = partial(_forward, module.forward, fault)


def accuse_falsely(placing: ExpertPlacing) -> None:
    """Make a node's recomputations wrong, so that it accuses every host that it checks."""
    checker = placing.spot_checker

    def build(*arguments: Any) -> Expert:
        expert = placing.build(*arguments)
        apply(expert, Fault(y=torch.neg))
        return expert

    checker._keeper = SimpleNamespace(**vars(placing), build=build)


def _forward(forward: Callable[[Tensor], Tensor], fault: Fault, x: Tensor) -> Tensor:
    with torch.autocast("cpu", torch.bfloat16, enabled=fault.in_bfloat16):
        y = forward(_hooked(x, fault.grad_x))
    return _hooked(fault.y(y.to(x.dtype)), fault.grad_y)


def _hooked(values: Tensor, change: Callable[[Tensor], Tensor]) -> Tensor:
    values = values.clone()
    if values.requires_grad:
        values.register_hook(change)  # type: ignore[no-untyped-call]
    return values
