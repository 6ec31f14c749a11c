"""The scenario: two daemons train, a third joins, and that one crashes and returns."""

from __future__ import annotations

import os
import statistics
import sys
import time
import timeit
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

import numpy as np

from benchmarks.utilization import records
from benchmarks.utilization.records import Record, missed_rounds, of_kind, steady_figures
from murmura.node.machine.control.local import LocalNode

T = TypeVar("T")
_EMULATED: Final = (sys.executable, "-m", "benchmarks.utilization.emulated")
_TIMEOUT_S: Final = 900.0
_ROUNDS_AWAY: Final = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    run_file: Path
    data: Path
    parameters: int
    sample_s: float
    upload_mbit_s: float
    settle_s: float = 60.0
    flags: tuple[str, ...] = ()


class Scenario:
    def __init__(self, folder: Path, case: Case, stack: ExitStack) -> None:
        self._folder = folder
        self._case = case
        self._stack = stack
        self._nodes: dict[str, LocalNode] = {}
        self._invite = ""

    def train(self) -> dict[str, float]:
        """Return the mean figures of the first two daemons."""
        case = self._case
        self._invite = self._start("first", "--run", str(case.run_file)).ask("invite")["invite"]
        self._start("second", "--join", self._invite)

        def figures(name: str) -> dict[str, float]:
            return self._wait(
                name, lambda all_: steady_figures(all_, case.parameters, case.settle_s)
            )

        first, second = figures("first"), figures("second")
        found = {key: statistics.fmean([first[key], second[key]]) for key in first}
        copy_s = copy_cpu_seconds_per_100m()
        return found | {
            "copy_cpu_seconds_per_100m": copy_s,
            "blocking_cpu_ratio_to_copy": found["blocking_cpu_seconds_per_100m"] / copy_s,
            "codec_cpu_ratio_to_copy": found["codec_cpu_seconds_per_100m"] / copy_s,
        }

    def join(self) -> dict[str, float]:
        seconds, trains = self._catch_up("late", "late")
        ratio = trains.downloaded_bytes / (2 * self._case.parameters)
        return {"join_download_ratio": ratio, "join_seconds": seconds}

    def restart(self) -> dict[str, float]:
        self._wait("late", lambda all_: of_kind(all_, "round")[1:] and of_kind(all_, "checkpoint"))
        self._nodes.pop("late").kill()
        rounds = len(of_kind(self._records("first"), "round")) + _ROUNDS_AWAY
        self._wait("first", lambda all_: len(of_kind(all_, "round")) >= rounds)
        seconds, trains = self._catch_up("returned", "late")
        missed = missed_rounds(self._records("returned"), self._records("first"))
        return {
            "restart_bytes_per_parameter": trains.downloaded_bytes / self._case.parameters / missed,
            "restart_rounds_missed": missed,
            "restart_seconds": seconds,
        }

    def _catch_up(self, name: str, state: str) -> tuple[float, Record]:
        node = self._start(name, "--join", self._invite, state=state)
        (trains,) = self._wait(name, lambda all_: of_kind(all_, "first_step"))
        return trains.at_s - node.started_s, trains

    def _start(self, name: str, *flags: str, state: str = "") -> LocalNode:
        case = self._case
        flags += ("--data", str(case.data), "--upload-mbit-s", str(case.upload_mbit_s), *case.flags)
        environ = {
            **os.environ,
            records.RECORDS: str(self._folder / f"{name}.jsonl"),
            records.SAMPLE_S: str(case.sample_s),
        }
        node = LocalNode(
            self._folder / (state or name), *flags, "--threads", "1", "--nice", "0",
            "--notices", "off", environ=environ, command=_EMULATED,
        )  # fmt: skip
        self._nodes[name] = self._stack.enter_context(node)
        node.wait_ready()
        return node

    def _records(self, name: str) -> list[Record]:
        return records.read_records(self._folder / f"{name}.jsonl")

    def _wait(self, name: str, find: Callable[[list[Record]], T | None]) -> T:
        deadline_s = time.monotonic() + _TIMEOUT_S
        node = self._nodes[name]
        while not (found := find(self._records(name))):
            if time.monotonic() > deadline_s or node.process.poll() is not None:
                raise TimeoutError(f"the daemon {name} has not made progress: {node.tail()}")
            time.sleep(0.5)
        return found


def copy_cpu_seconds_per_100m() -> float:
    """Return the median time of copying 100 million float32 values into memory that is in use."""
    source, target = np.ones((2, 10**8), np.float32)
    copy = partial(np.copyto, target, source)
    return statistics.median(timeit.repeat(copy, timer=time.thread_time, number=1, repeat=9))


def measure(folder: Path, case: Case) -> dict[str, float]:
    with ExitStack() as stack:
        scenario = Scenario(folder, case, stack)
        return scenario.train() | scenario.join() | scenario.restart()
