"""`python -m murmura.node.demo.scenarios.collective.attacker HABIT run ...`: a node that lies, so that everybody can see what becomes of it.

An ordinary node of a verified run that hands in other numbers than it has computed, and signs them. The daemon itself has no such switch.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Final

import torch
from torch import Tensor

from murmura.node.cli import main
from murmura.swarm.collective.replica.replica import Replica

_LOUD: Final = 10.0


def _backwards(true: Tensor) -> Tensor:
    """Go back, and far."""
    return -_LOUD * true


def _astray(true: Tensor) -> Tensor:
    """Always go the same way, which means nothing."""
    way = torch.randn(true.shape, generator=torch.Generator().manual_seed(1))
    return way * float(_LOUD * true.norm() / way.norm())


def _idle(true: Tensor) -> Tensor:
    """Save the work, and look harmless."""
    return torch.zeros_like(true)


HABITS: Final[dict[str, Callable[[Tensor], Tensor]]] = {
    "backwards": _backwards,
    "astray": _astray,
    "idle": _idle,
}


def lie(habit: str) -> None:
    """Have this process hand in what the habit makes of the truth."""
    honest = Replica.outer_gradient

    def outer_gradient(self: Replica, fragment: int) -> Tensor:
        return HABITS[habit](honest(self, fragment))

    Replica.outer_gradient = outer_gradient  # type: ignore[method-assign]


if __name__ == "__main__":
    lie(sys.argv.pop(1))
    main()
