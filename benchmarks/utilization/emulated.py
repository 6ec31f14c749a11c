"""The `murmura` command with an emulated GPU: `python -m benchmarks.utilization.emulated run ...`.

Forward passes, backward passes and the inner optimizer are replaced by a sleep. Everything else is the
product's. The daemon appends a `Record` to the file in `RECORDS` at each event that is measured.
"""

from __future__ import annotations

import functools
import json
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

import torch
from torch import Tensor

from benchmarks.utilization.records import RECORDS, SAMPLE_S, Kind, Record
from murmura.node.commands.cli import main
from murmura.protocols.models.state_calls import STATE_SERVICE
from murmura.swarm.collective.replay import REPLAY_SERVICE
from murmura.swarm.collective.replica.replica import Replica
from murmura.swarm.runtime.calls import Caller
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.checkpoint_tensors import Draft
from murmura.swarm.training.learner.batch import Batch
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.model import TrainedBatch
from murmura.swarm.training.learner.task import Evaluation

_OPTIMIZER_S: Final = 0.02
_LOSS: Final = 5.0
_PERIOD: Final = 1 << 16


class Emulation:
    """Patches this process."""

    def __init__(self, file: Path, sample_s: float) -> None:
        self._file = file
        self._sample_s = sample_s
        self._direction = torch.randn(_PERIOD, generator=torch.Generator().manual_seed(0))
        self._noise = torch.Generator().manual_seed(os.getpid())
        self._cpu_s = defaultdict[str, float](float)
        self._training_s = 0.0
        self._samples = 0
        self._version = 0
        self._callers: list[Caller] = []

    def install(self) -> None:
        replace: Callable[[type, str, Callable[..., Any]], None] = setattr
        replace(Learner, "_train", lambda learner, batch, *_: self._train(learner, batch))
        replace(Learner, "loss_on", lambda _, vector, batch: self._forward(len(batch.x)))
        replace(Learner, "evaluate", lambda learner, **_: self._evaluate(learner))
        _after(ComputeThread, "_do", self._count_cpu)
        _after(Caller, "__init__", lambda caller, _: self._callers.append(caller))
        _after(Replica, "apply", functools.partial(self._changed, "round"))
        _after(Replica, "adopt", functools.partial(self._changed, "adopted"))
        _after(Replica, "load", functools.partial(self._changed, "resumed"))
        _after(Draft, "commit", lambda draft, _: self._record("checkpoint", part=draft._part))

    @torch.no_grad()
    def _train(self, learner: Learner, batch: Batch) -> TrainedBatch:
        """Move the parameters as a noisy gradient would, within the step's time."""
        if not self._samples:
            self._record("first_step")
        began_s = time.monotonic()
        cpu_s = time.thread_time()
        gradient_s = len(batch.x) * self._sample_s
        gradient = self._direction + torch.randn(_PERIOD, generator=self._noise)
        rows: Tensor = learner.flat[: len(learner.flat) // _PERIOD * _PERIOD].view(-1, _PERIOD)
        rows.sub_(gradient, alpha=1e-6)
        learner.hosted.version += 1
        time.sleep(max(0.0, began_s + gradient_s + _OPTIMIZER_S - time.monotonic()))
        self._cpu_s["emulated"] += time.thread_time() - cpu_s
        self._training_s += gradient_s + _OPTIMIZER_S
        self._samples += len(batch.x)
        return TrainedBatch(_LOSS, finite=True, gradient_s=gradient_s)

    def _forward(self, samples: int) -> float:
        time.sleep(samples * self._sample_s / 3)
        return _LOSS

    def _evaluate(self, learner: Learner) -> Evaluation:
        """Each evaluation is the best so far, so that the best model is written too."""
        loss = self._forward(learner._run.training.evaluation_samples)
        return Evaluation(loss - 1e-6 * self._samples, None)

    def _count_cpu(self, _: ComputeThread, cpu_s: float) -> None:
        self._cpu_s[threading.current_thread().name] += cpu_s

    def _changed(self, kind: Kind, replica: Replica, _: float) -> None:
        self._version = replica.version
        self._record(kind, members=len(replica.histories[0].members))

    def _record(self, kind: Kind, *, members: int = 0, part: str = "") -> None:
        io = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
        downloads = [
            traffic.bytes_received
            for caller in self._callers
            for service, traffic in caller.statistics().services.items()
            if service in (STATE_SERVICE, REPLAY_SERVICE)
        ]
        record = Record(
            kind=kind,
            at_s=time.monotonic(),
            version=self._version,
            members=members,
            part=part,
            training_s=self._training_s,
            samples=self._samples,
            blocking_cpu_s=self._cpu_s["compute"] - self._cpu_s["emulated"],
            codec_cpu_s=self._cpu_s["codec"],
            written_bytes=int(io["write_bytes"]),
            downloaded_bytes=sum(downloads),
        )
        with self._file.open("a") as file:
            file.write(json.dumps(asdict(record)) + "\n")


def _after(owner: type, name: str, then: Callable[[Any, float], object]) -> None:
    """Call `then` after a method, with the instance and the CPU time of the call."""
    method = getattr(owner, name)

    def wrapper(self: object, *arguments: Any, **options: Any) -> Any:
        began_s = time.thread_time()
        result = method(self, *arguments, **options)
        then(self, time.thread_time() - began_s)
        return result

    setattr(owner, name, wrapper)


if __name__ == "__main__":
    Emulation(Path(os.environ[RECORDS]), float(os.environ[SAMPLE_S])).install()
    main()
