"""The emulated daemon of `benchmarks.utilization`, which also records the rows of each step."""

from __future__ import annotations

import hashlib
import json
import os
import time
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.pretraining.steps import STEPS, Step
from benchmarks.utilization.emulated import Emulation
from benchmarks.utilization.records import RECORDS, SAMPLE_S
from murmura.node.commands.cli import main
from murmura.swarm.collective.workloads.planned import PlannedWorkload
from murmura.swarm.inputs.data.sequences import PADDING
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import TextTask


def trace(file: Path) -> None:
    """A step's wait is the time until its rows are ready, and until they form a batch."""
    await_data = PlannedWorkload.await_data
    batch_at = TextTask.batch_at
    train = Learner._train
    wait_s = 0.0

    async def awaited(workload: PlannedWorkload, wanted: Any) -> None:
        nonlocal wait_s
        began_s = time.monotonic()
        await await_data(workload, wanted)
        wait_s = time.monotonic() - began_s

    def collated(task: TextTask, positions: Any) -> Batch:
        nonlocal wait_s
        began_s, batch = time.monotonic(), batch_at(task, positions)
        wait_s += time.monotonic() - began_s
        return batch

    def recorded(learner: Learner, batch: Batch, *rest: Any) -> Any:
        rows = [row[row != PADDING].numpy() for row in batch.x]
        hashes = [(hashlib.sha256(row).hexdigest()[:16], len(row)) for row in rows]
        with file.open("a") as out:
            out.write(json.dumps(asdict(Step(time.monotonic(), wait_s, hashes))) + "\n")
        return train(learner, batch, *rest)

    replace: Callable[[type, str, Callable[..., Any]], None] = setattr
    replace(PlannedWorkload, "await_data", awaited)
    replace(TextTask, "batch_at", collated)
    replace(Learner, "_train", recorded)


if __name__ == "__main__":
    Emulation(Path(os.environ[RECORDS]), float(os.environ[SAMPLE_S])).install()
    trace(Path(os.environ[STEPS]))
    main()
