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
from murmura.node.cli import main
from murmura.swarm.collective.workloads.planned import PlannedWorkload
from murmura.swarm.data.sequences import PADDING
from murmura.swarm.learner.batch import Batch
from murmura.swarm.learner.learner import Learner


def trace(file: Path) -> None:
    """A step's wait lasts from the core's request until its batch reaches the model."""
    await_data, train, asked_s = PlannedWorkload.await_data, Learner._train, 0.0

    async def timed(workload: PlannedWorkload, wanted: Any) -> None:
        nonlocal asked_s
        asked_s = time.monotonic()
        await await_data(workload, wanted)

    def recorded(learner: Learner, batch: Batch, rate: float) -> Any:
        now_s = time.monotonic()
        rows = [row[row != PADDING].numpy() for row in batch.x]
        hashes = [(hashlib.sha256(row).hexdigest()[:16], len(row)) for row in rows]
        with file.open("a") as out:
            out.write(json.dumps(asdict(Step(now_s, now_s - asked_s, hashes))) + "\n")
        return train(learner, batch, rate)

    replace: Callable[[type, str, Callable[..., Any]], None] = setattr
    replace(PlannedWorkload, "await_data", timed)
    replace(Learner, "_train", recorded)


if __name__ == "__main__":
    Emulation(Path(os.environ[RECORDS]), float(os.environ[SAMPLE_S])).install()
    trace(Path(os.environ[STEPS]))
    main()
