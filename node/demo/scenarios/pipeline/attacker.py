"""`python -m murmura.node.demo.scenarios.pipeline.attacker run ...`: a node that computes wrongly, so that everybody can see what becomes of it.

An ordinary node that turns the sign of all that its stage makes of others' microbatches. The daemon itself has no such switch.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch import Tensor

from murmura.node.cli import main
from murmura.swarm.pipeline.hosted_stage import HostedStage


def compute_wrongly() -> None:
    """Have every stage of this process answer with the opposite."""

    def opposite(method: Callable[..., Tensor | None]) -> Callable[..., Tensor | None]:
        def compute(stage: HostedStage, *tensors: Any, **options: Any) -> Tensor | None:
            made = method(stage, *tensors, **options)
            return None if made is None else -made

        return compute

    for name in ("forward", "backward"):
        setattr(HostedStage, name, opposite(getattr(HostedStage, name)))


if __name__ == "__main__":
    compute_wrongly()
    main()
