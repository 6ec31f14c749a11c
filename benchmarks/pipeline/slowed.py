"""One of two replicas becomes four times slower: how much is left of what the six machines could do then.

Each stage takes a fixed time instead of a processor (`slowed_node`), so what could be done is known: the stage with the slower
replica does 1.25 times what one machine does.
"""

from __future__ import annotations

import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from benchmarks.pipeline.slowed_node import SLOWER
from murmura.node.machine.control.local import LocalNode
from testkit.processes.pipeline_nodes import start, step_in, write_run

STAGES: Final = 3
REPLICAS: Final = 2
MICROBATCHES: Final = 120
STEPS: Final = 2
"""That are measured, each time."""
WORK_S: Final = 0.24
"""A microbatch at a stage, both ways."""
RUN: Final = """
name = "slowed"
[data]
pattern = "{pattern}"
sha256 = "{sha256}"
[model]
layers = 3
width = 32
context = 32
[pipeline]
stages = {stages}
replicas_to_start = {replicas}
microbatches = {microbatches}
direct = true
[training]
batch = {microbatches}
steps = 1000000
evaluate_every = 0
"""
_NODE: Final = (sys.executable, "-P", "-m", "benchmarks.pipeline.slowed_node", str(WORK_S))
_STEP_S: Final = 200.0


def measured(folder: Path) -> dict[str, Any]:
    """Train with all alike, then with one slower."""
    values = {"stages": STAGES, "replicas": REPLICAS, "microbatches": MICROBATCHES}
    run = write_run(folder / "slowed.toml", RUN, **values)
    with ExitStack() as stack:
        first, *_, last = start(stack, folder, run, STAGES * REPLICAS, _NODE)
        alike = _microbatches_per_second(first)
        (last.paths.state_dir / "slower").touch()
        slowed = _microbatches_per_second(first)
    return {
        "share_of_ideal_all_alike": round(alike * WORK_S / REPLICAS, 3),
        "share_of_ideal": round(slowed * WORK_S / (REPLICAS - 1 + 1 / SLOWER), 3),
    }


def _microbatches_per_second(node: LocalNode) -> float:
    """Measure whole steps, from the end of the one in progress on."""
    began = _step_ended(node, step_in(node.ask("status")) + 1)
    ended = _step_ended(node, step_in(node.ask("status")) + STEPS)
    return MICROBATCHES * STEPS / (ended - began)


def _step_ended(node: LocalNode, step: int) -> float:
    node.wait_until(lambda status: step_in(status) >= step, _STEP_S)
    return time.monotonic()
