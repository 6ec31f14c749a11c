"""Makes a node compute its stage wrongly, as a failing device or a lazy host would.

`python -m testkit.attacks.stages FAULT STEP run ...` is a daemon that has a fault after that step.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from unittest import mock

import torch
from torch import Tensor, nn

from murmura.node.commands.cli import main
from murmura.swarm.pipeline.audits import examining
from murmura.swarm.pipeline.stage.model import HostedStage


def _unchanged(values: Tensor) -> Tensor:
    return values


def _with_noise(values: Tensor) -> Tensor:
    scale = values.detach().square().mean(dim=-1, keepdim=True).sqrt()
    return values + 0.3 * scale * torch.randn_like(values)


def _without_a_layer(module: nn.Module) -> AbstractContextManager[object]:
    layers = [each for each in module.modules() if type(each).__name__.endswith("DecoderLayer")]
    return layers[len(layers) // 2].register_forward_hook(lambda _, inputs, y: inputs[0] + 0 * y)


@contextmanager
def _without_adapters(module: nn.Module) -> Iterator[None]:
    with ExitStack() as hooks:
        for name, each in module.named_modules():
            if name.endswith("lora_A.default"):  # fused adapters never call their second layer
                hooks.enter_context(each.register_forward_hook(lambda _, inputs, y: 0 * y))
        yield


@dataclass(frozen=True, slots=True, kw_only=True)
class Fault:
    during_forward: Callable[[nn.Module], AbstractContextManager[object]] = nullcontext
    result: Callable[[Tensor], Tensor] = _unchanged
    """Changes the activations and gradients that the stage passes on."""
    grad_y: Callable[[Tensor], Tensor] = _unchanged
    """Changes the gradients of the input and of the parameters."""
    echoes: bool = False
    """A middle stage returns the gradient that it has received."""
    accuses: bool = False


SOUND: Final = Fault()
FAULTS: Final = {
    "negated gradient": Fault(grad_y=torch.neg),
    "no backward pass": Fault(grad_y=torch.zeros_like, echoes=True),
    "skipped layer": Fault(during_forward=_without_a_layer),
    "ignored adapters": Fault(during_forward=_without_adapters),
    "30% noise": Fault(result=_with_noise),
}
FALSE_ACCUSER: Final = Fault(accuses=True)
"""It computes correctly, but fails every host that it audits."""
BFLOAT16: Final = Fault(during_forward=lambda _: torch.autocast("cpu", torch.bfloat16))
"""Honest: what a recent GPU computes."""


def injected(present: Callable[[], Fault], *, after_step: int = 0) -> ExitStack:
    """Patch this process until the result is closed. `present` returns the calling node's fault."""

    def fault_of(stage: HostedStage) -> Fault:
        return present() if stage.version >= after_step else SOUND

    def forward(sound: Callable[..., Tensor], stage: HostedStage, *inputs: Tensor) -> Tensor:
        fault = fault_of(stage)
        with fault.during_forward(stage.module):
            y = sound(stage, *inputs)
        return y if stage.is_last else fault.result(y)

    def backward(
        sound: Any, stage: HostedStage, y: Tensor, grad_y: Tensor, x: Tensor, *, count: bool
    ) -> Tensor | None:
        fault = fault_of(stage)
        if (grad_x := sound(stage, y, fault.grad_y(grad_y), x, count=count)) is None:
            return None
        return grad_y if fault.echoes and not stage.is_last else fault.result(grad_x)

    def verdict(sound: Any, *arguments: Any) -> Any:
        return "failed" if present().accuses else sound(*arguments)

    patches = ExitStack()
    for owner, name, wrapper in (
        (HostedStage, "_activations", forward),
        (HostedStage, "_losses", forward),
        (HostedStage, "_differentiate", backward),
        (examining, "verdict_untrusted", verdict),
    ):
        patches.enter_context(
            mock.patch.object(owner, name, _around(getattr(owner, name), wrapper))
        )
    return patches


def _around(sound: Any, wrapper: Any) -> Any:
    return lambda *arguments, **options: wrapper(sound, *arguments, **options)


if __name__ == "__main__":
    with injected(partial(FAULTS.__getitem__, sys.argv.pop(1)), after_step=int(sys.argv.pop(1))):
        main()
