"""Training runs, each done once on one core of a pool."""

from __future__ import annotations

import hashlib
import json
import multiprocessing
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from dataclasses import asdict
from pathlib import Path
from threading import Lock
from typing import Any

import torch

from benchmarks.collective.population import Population
from benchmarks.scaling.swarm import Outcome, VirtualSwarm
from murmura.protocols.collective.recipe import Cost
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.training.learner.learner import Learner
from murmura.swarm.training.learner.task import open_task


class Trials:
    """May be used from several threads. Results are stored in `cache`, by run ID and arguments."""

    def __init__(self, cache: Path, workers: int) -> None:
        self._cache = cache
        self._pool = ProcessPoolExecutor(
            workers, multiprocessing.get_context("spawn"), torch.set_num_threads, (1,)
        )
        self._started: dict[Path, Future[Any]] = {}
        self._lock = Lock()

    def close(self) -> None:
        self._pool.shutdown(cancel_futures=True)

    def train(
        self, run: RunSpec, costs: tuple[Cost, ...], link_s: float = 0.0, points: int = 1
    ) -> Outcome:
        return Outcome(**self._result(_train, run, costs, link_s, points))

    def cost(self, run: RunSpec) -> Cost:
        """Measure this machine's step time as a linear function of the batch size."""
        return Cost(**self._result(_measure, run))

    def time_ratio(self, run: RunSpec, other: RunSpec) -> float:
        """Estimate the CPU time of one run over that of another, from alternating steps."""
        return self._pool.submit(_time_ratio, run, other).result()

    def _result(self, function: Callable[..., Any], run: RunSpec, *args: object) -> Any:
        key = hashlib.sha256(repr((bytes(run.run_id), args)).encode()).hexdigest()[:24]
        peers = len(args[0]) if args and isinstance(args[0], tuple) else 1
        file = self._cache / f"{peers}-{key}.json"
        with self._lock:
            if file.exists():
                return json.loads(file.read_text())
            if file not in self._started:
                self._started[file] = self._pool.submit(function, run, *args)
        result = asdict(self._started[file].result())
        with self._lock:
            file.write_text(json.dumps(result))
        return result


def _train(run: RunSpec, costs: tuple[Cost, ...], link_s: float, points: int) -> Outcome:
    training = run.training
    started_s = time.process_time()
    if run.settings(CollectiveSpec).recipe:
        outcome = VirtualSwarm(run, costs, link_s=link_s, points=points).train()
    else:
        alone = Population(run, open_task(run), peers=1)
        for _ in range(training.steps):
            alone.advance()
        loss = alone.replicas[0].learner.evaluate().loss
        outcome = Outcome([(training.steps * costs[0].step_s(training.batch), loss)])
    print(
        f"peers={len(costs)} steps={training.steps} batch={training.batch} lr={run.optimizer.lr:.3g}:"
        f" loss={outcome.loss:.4f} time={outcome.time:.4g} rounds={outcome.rounds}"
        f" local_steps={outcome.local_steps} cpu={time.process_time() - started_s:.0f}s",
        file=sys.stderr,
    )
    return outcome


def _measure(run: RunSpec) -> Cost:
    batches = (2, 4, 8, 16)
    line = statistics.linear_regression(batches, _step_seconds([(run, size) for size in batches]))
    return Cost(max(1e-6, line.slope), max(0.0, line.intercept))


def _time_ratio(run: RunSpec, other: RunSpec) -> float:
    one_s, other_s = _step_seconds([(run, run.training.batch), (other, other.training.batch)])
    return one_s * run.training.steps / (other_s * other.training.steps)


def _step_seconds(cases: list[tuple[RunSpec, int]]) -> list[float]:
    """Time each run at a batch size. Steps alternate, so that noise affects all cases alike."""
    timed: list[tuple[Learner, int, list[float]]] = []
    for run, batch in cases:
        task = open_task(run)
        timed.append((Learner(run, task, task.batches(0, salt=b""), seed=run.seed), batch, []))
    for _ in range(15):
        for learner, batch, seconds in timed:
            started_s = time.process_time()
            learner.train_samples(range(batch), progress=0.0, scale=1.0)
            seconds.append(time.process_time() - started_s)
    return [statistics.median(seconds) for *_, seconds in timed]
