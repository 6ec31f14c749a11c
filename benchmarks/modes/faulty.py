"""`murmura` on a faulty machine: `python -m benchmarks.modes.faulty FAULT ARGUMENT...`."""

from __future__ import annotations

import sys
from typing import Final
from unittest.mock import patch

import torch
from torch import Tensor

from murmura.node.commands.cli import main
from murmura.swarm.runtime.hosting.module import HostedModule

_APPLY: Final = HostedModule.apply


def _noise(hosted: HostedModule, gradient: Tensor, *, rate: float) -> None:
    """The weights are lost, but keep their scale, so the node does not stop as diverged."""
    _APPLY(hosted, gradient, rate=rate)
    for weight in hosted.layout.views(hosted.flat).values():
        weight.copy_(weight.flatten()[torch.randperm(weight.numel())].view_as(weight))


def _random_steps(hosted: HostedModule, gradient: Tensor, *, rate: float) -> None:
    """The updates have an ordinary size, so no test of distance finds them."""
    _APPLY(hosted, gradient * torch.randn_like(gradient).sign(), rate=rate)


def _reversed_steps(hosted: HostedModule, gradient: Tensor, *, rate: float) -> None:
    _APPLY(hosted, -gradient, rate=rate)


FAULTS: Final = {"noise": _noise, "random-steps": _random_steps, "reversed-steps": _reversed_steps}

if __name__ == "__main__":
    with patch.object(HostedModule, "apply", FAULTS[sys.argv.pop(1)]):
        main()
