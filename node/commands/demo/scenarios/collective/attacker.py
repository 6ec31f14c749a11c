"""A Byzantine node: `python -m murmura.node.commands.demo.scenarios.collective.attacker HABIT run ...`.

An ordinary node of a verified run that submits and signs false updates. The daemon has no such flag.
"""

from __future__ import annotations

import runpy
import sys
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from murmura.swarm.collective.replica.replica import Replica

_LOUD: Final = 10.0


def _backwards(true: Tensor) -> Tensor:
    """Reverse and amplify the update."""
    return -_LOUD * true


def _astray(true: Tensor) -> Tensor:
    """Always push in the same meaningless direction."""
    way = torch.randn(true.shape, generator=torch.Generator().manual_seed(1))
    return way * float(_LOUD * true.norm() / way.norm())


def _idle(true: Tensor) -> Tensor:
    """Free-ride while appearing harmless."""
    return torch.zeros_like(true)


HABITS: Final[dict[str, Callable[[Tensor], Tensor]]] = {
    "backwards": _backwards,
    "astray": _astray,
    "idle": _idle,
}


def cheat(habit: str) -> None:
    """Make this process submit updates falsified by the given behaviour."""
    honest = Replica.outer_gradient

    def outer_gradient(self: Replica, fragment: int) -> Tensor:
        return HABITS[habit](honest(self, fragment))

    Replica.outer_gradient = outer_gradient  # type: ignore[method-assign]


if __name__ == "__main__":
    cheat(sys.argv.pop(1))
    runpy.run_module("murmura", run_name="__main__")
