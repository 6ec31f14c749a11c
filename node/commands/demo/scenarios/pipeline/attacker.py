"""A Byzantine node: `python -m murmura.node.commands.demo.scenarios.pipeline.attacker run ...`.

An ordinary node that negates its stage's results for others' microbatches. The daemon has no such flag.
"""

from __future__ import annotations

import runpy
from collections.abc import Callable
from typing import Any

from torch import Tensor

from murmura.swarm.pipeline.stage.model import HostedStage


def compute_wrongly() -> None:
    """Make every stage in this process negate its results."""

    def opposite(method: Callable[..., Tensor | None]) -> Callable[..., Tensor | None]:
        def compute(stage: HostedStage, *tensors: Any, **options: Any) -> Tensor | None:
            made = method(stage, *tensors, **options)
            return None if made is None else -made

        return compute

    for name in ("forward", "backward"):
        setattr(HostedStage, name, opposite(getattr(HostedStage, name)))


if __name__ == "__main__":
    compute_wrongly()
    runpy.run_module("murmura", run_name="__main__")
