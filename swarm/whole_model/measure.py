"""Measures this machine's training throughput on a whole model, for `murmura bench`. Imports torch."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterator
from dataclasses import replace

from torch import Tensor

from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.hosting import spool
from murmura.swarm.runtime.hosting.device import describe_device
from murmura.swarm.runtime.hosting.speedups import NO_SPEEDUPS, Speedups
from murmura.swarm.runtime.measuring import Measured, overhead_share, rate
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.perturbation import Perturbation
from murmura.swarm.training.learner.task import Batch, Batches, open_task
from murmura.swarm.training.learner.workers.opening import open_learner


def measure(
    run: RunSpec,
    path: str,
    seconds: float,
    *,
    device: str = "auto",
    spare_bytes: int | None = None,
    speedups: Speedups = NO_SPEEDUPS,
) -> Iterator[Measured]:
    """Yield this machine's samples per second on the run's data. Raises DataError, DeviceError."""
    task = open_task(run, path=path)
    task.prepare(None)
    batches = task.batches(0, salt=b"bench")
    learner = open_learner(
        run, task, batches, device, seed=run.seed, spare_bytes=spare_bytes, speedups=speedups
    )
    try:
        samples_per_s, share = _speed(run, learner, seconds)
        devices = [str(learner.hosted.device), *(learner.workers.active if learner.workers else ())]
    finally:
        if learner.workers is not None:
            learner.workers.close()
    where = "" if devices == ["cpu"] else f" on {', '.join(map(describe_device, devices))}"
    yield Measured(f"whole model{where}", samples_per_s, "samples/s", share)


def _speed(run: RunSpec, learner: Learner, seconds: float) -> tuple[float, float]:
    """Return the samples per second, and `Measured.overhead_share`."""
    step: Callable[[], object] = learner.train_batch
    if run.is_zeroth_order:
        step = functools.partial(_two_forward_passes, learner, spool.clone(learner.flat, None))
    batches = learner.batches
    batch = run.training.batch
    samples = _samples_within(learner, step, batch, seconds)
    trained_s = 1 / rate(step, seconds, is_warm=samples < batch)
    if samples < batch:
        step_s = 0.0 if run.is_zeroth_order else min(trained_s, _step_s(learner))
        trained_s = (trained_s - step_s) * batch / samples + step_s
        return batch / trained_s, step_s / trained_s
    few = max(1, batch // 4)
    learner.batches = _first(batches, few)
    small = few, few * rate(step, seconds / 4)
    return batch / trained_s, overhead_share(small, (batch, batch / trained_s))


def _two_forward_passes(learner: Learner, origin: Tensor) -> None:
    batch = learner.batches(0)
    for length in (1e-3, -1e-3):
        learner.perturbed_loss(origin, Perturbation.along(bytes(16), 0, length), batch)


def _samples_within(
    learner: Learner, step: Callable[[], object], batch: int, seconds: float
) -> int:
    """Truncate the learner's batches so that a few steps fit in `seconds`, and return their size.

    A full batch of a large model may take minutes.
    """
    batches = learner.batches
    devices = 1 + len(learner.workers.active if learner.workers else ())
    samples = min(batch, devices)
    while samples < batch:
        learner.batches = _first(batches, samples)
        step()  # warm up: the first step of a size selects kernels
        began_s = time.perf_counter()
        step()
        if time.perf_counter() - began_s > seconds / 8:
            return samples
        samples = min(2 * samples, batch)
    learner.batches = batches
    return samples


def _first(batches: Batches, samples: int) -> Batches:
    def first(index: int) -> Batch:
        batch = batches(index)
        return replace(batch, x=batch.x[:samples], y=batch.y[:samples])

    return first


def _step_s(learner: Learner) -> float:
    began_s = time.perf_counter()
    learner.whole.apply(learner.hosted.gradient() * 0.5, rate=0.0)
    return time.perf_counter() - began_s
