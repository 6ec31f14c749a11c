"""An injected bug for the demo to detect: `python -m murmura.node.commands.demo.scenarios.pipeline.planted run ...`.

An ordinary node that adds one microbatch's gradient twice, as if it recomputed a retried request.
Its accounting stays consistent, so only the result reveals the bug. The daemon has no such flag.
"""

from __future__ import annotations

import runpy
from collections.abc import Callable
from typing import Any, Final

from murmura.swarm.pipeline.stage.model import HostedStage

_AFTER_VERSION: Final = 2
"""Skips the first steps, where the optimizer has no scale yet and every update looks large."""


def double_count() -> None:
    """Make one call of this process's hosted stage count twice."""
    planted = False

    def twice(method: Callable[..., Any]) -> Callable[..., Any]:
        def compute(stage: HostedStage, *tensors: Any, count: bool) -> Any:
            nonlocal planted
            before = stage.counted
            result = method(stage, *tensors, count=count)
            one = stage.counted == before + 1
            if one and not planted and stage.version >= _AFTER_VERSION:
                planted = True
                method(stage, *tensors, count=True)
                stage.counted = before + 1
            return result

        return compute

    for name in ("backward", "loss"):
        setattr(HostedStage, name, twice(getattr(HostedStage, name)))


if __name__ == "__main__":
    double_count()
    runpy.run_module("murmura", run_name="__main__")
