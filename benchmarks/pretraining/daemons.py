"""Create a run on the stand-in Hub, and train it: a peer joins late, is killed, and returns."""

from __future__ import annotations

import os
import subprocess
import sys
import time
import tomllib
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.pretraining.steps import STEPS, Step, read_steps, tokens_repeated, wait_share
from benchmarks.utilization.records import RECORDS, SAMPLE_S
from murmura.node.machine.control.local import MURMURA, LocalNode
from testkit.fakes import local_hub

_TRACED: Final = (sys.executable, "-m", "benchmarks.pretraining.traced")
_TOKENS_PER_S: Final = 50_000
_TIMEOUT_S: Final = 600.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    corpus: Path
    hashes: Mapping[str, str]
    """The shards that the Hub publishes."""
    options: tuple[str, ...]
    """For `murmura new`."""


class Scenario:
    """Each process has its own stand-in Hub, which counts its downloads."""

    def __init__(self, folder: Path, case: Case, stack: ExitStack) -> None:
        folder.mkdir(mode=0o700)
        self._folder = folder
        self._case = case
        self._stack = stack
        self._run_file = folder / "run.toml"
        self._nodes: dict[str, LocalNode] = {}
        self._hubs: dict[str, local_hub.LocalHub] = {}

    def create(self) -> float:
        """Return the seconds that `murmura new` takes."""
        command = [*MURMURA, "new", local_hub.NAME, *self._case.options, "--no-owner"]
        environ = self._environ("new") | {"MURMURA_STATE_DIR": str(self._folder / "first")}
        began_s = time.monotonic()
        self._run_file.write_bytes(subprocess.check_output(command, env=environ))
        return time.monotonic() - began_s

    def found(self) -> float:
        """Return the seconds from the first daemon's start to its first step."""
        node = self._start("first", "--run", str(self._run_file))
        return self._wait("first", 1)[0].at_s - node.started_s

    def share(self, steps: int) -> dict[str, float]:
        """Let the second daemon take this many steps, before and after it is killed."""
        join = "--join", self._nodes["first"].ask("invite")["invite"]
        node = self._start("late", *join)
        joined_s = self._wait("late", steps)[0].at_s
        self._nodes.pop("late").kill()
        self._wait("first", len(self._steps("first")) + max(1, steps // 4))
        self._start("returned", *join, state="late")
        self._wait("returned", steps)
        every = [self._steps(name) for name in ("first", "late", "returned")]
        early = [each for each in self._hubs["late"].downloads if each.at_s < joined_s]
        corpus_bytes = sum((self._case.corpus / name).stat().st_size for name in self._case.hashes)
        rows = [length for own in every for step in own for _, length in step.rows]
        return {
            "joiner_download_share": sum(each.byte_count for each in early) / corpus_bytes,
            "joiner_first_step_seconds": joined_s - node.started_s,
            "data_wait_share": max(map(wait_share, every)),
            "tokens_repeated": tokens_repeated(step for own in every for step in own),
            "tokens_trained": sum(rows),
            "row_fill": sum(rows) / len(rows) / self._context,
            "founder_shards": len(self._hubs["first"].downloads),
        }

    @property
    def _context(self) -> int:
        return int(tomllib.loads(self._run_file.read_text())["model"]["context"])

    def _environ(self, name: str) -> dict[str, str]:
        case = self._case
        hub = self._stack.enter_context(local_hub.serving(case.corpus, case.hashes))
        self._hubs[name] = hub
        return {**os.environ, **hub.environ(self._folder / "hub")}

    def _start(self, name: str, *flags: str, state: str = "") -> LocalNode:
        environ = self._environ(name) | {
            RECORDS: str(self._folder / f"{name}.records"),
            STEPS: str(self._folder / f"{name}.steps"),
            SAMPLE_S: str(self._context / _TOKENS_PER_S),
        }
        node = LocalNode(
            self._folder / (state or name), *flags, "--threads", "1", "--nice", "0",
            "--notices", "off", environ=environ, command=_TRACED,
        )  # fmt: skip
        self._nodes[name] = self._stack.enter_context(node)
        node.wait_ready()
        return node

    def _steps(self, name: str) -> list[Step]:
        return read_steps(self._folder / f"{name}.steps")

    def _wait(self, name: str, count: int) -> list[Step]:
        deadline_s = time.monotonic() + _TIMEOUT_S
        node = self._nodes[name]
        while len(steps := self._steps(name)) < count:
            if time.monotonic() > deadline_s or node.process.poll() is not None:
                raise TimeoutError(f"the daemon {name} has not made progress: {node.tail()}")
            time.sleep(0.5)
        return steps


def measure(folder: Path, small: Case, large: Case, *, steps: int) -> dict[str, float]:
    with ExitStack() as stack:
        scenario = Scenario(folder / "small", small, stack)
        scenario.create()
        small_s = scenario.found()
    with ExitStack() as stack:
        scenario = Scenario(folder / "large", large, stack)
        new_s = scenario.create()
        large_s = scenario.found()
        return {
            "new_seconds": new_s,
            "first_step_seconds": large_s,
            "first_step_growth": large_s / small_s,
        } | scenario.share(steps)
