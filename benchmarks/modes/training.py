"""Write a run with `murmura new`, train it on daemons, and export it."""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from benchmarks.loopback import Members, create_run, run_command
from benchmarks.modes.texts import Corpus
from murmura.node.machine.control.local import LocalNode
from murmura.node.stored.run_file.reading import read_run_file
from murmura.protocols.run import HuggingFaceSpec

_TIMEOUT_S: Final = 1200.0
_POLL_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class Task:
    """What the runs of one comparison have in common."""

    corpus: Corpus
    options: tuple[str, ...]
    """For `murmura new`."""
    seed: int


@dataclass(frozen=True, slots=True)
class Result:
    exports: list[Path]
    reports: list[dict[str, Any]]
    """Each node's status before the exports."""

    @property
    def sent_bytes(self) -> int:
        return sum(report["network"]["sent_bytes"] for report in self.reports)


def section(report: Mapping[str, Any]) -> dict[str, Any]:
    return dict(report["services"].get(report["run"]["mode"], {}))


def model_of(run_file: Path) -> HuggingFaceSpec:
    return read_run_file(run_file).model.require(HuggingFaceSpec)


def write_run(task: Task, name: str, *flags: str, keys: Mapping[str, Any] | None = None) -> Path:
    """Only the seed, and any `keys`, differ from the file of `murmura new`."""
    folder = task.corpus.folder
    run_file = create_run(folder.with_name(f"{name}.toml"), folder, *task.options, *flags)
    text = run_file.read_text()
    for key, value in (keys or {}).items():
        text, count = re.subn(rf"(?m)^{key} = .*", f"{key} = {json.dumps(value)}", text)
        assert count == 1, key
    run_file.write_text(f"seed = {task.seed}\n{text}")
    return run_file


@contextmanager
def running(task: Task, run_file: Path, sound: int, fault: str = "") -> Iterator[list[LocalNode]]:
    """Yield the sound members. All have the model and the data, so they send only their training."""
    inputs = "--model", model_of(run_file).folder, "--data", str(task.corpus.folder)
    with ExitStack() as stack:
        members = Members(stack, run_file, *inputs)
        nodes = [members.start() for _ in range(sound)]
        if fault:
            members.start((sys.executable, "-m", f"{__package__}.faulty", fault))
        yield nodes


def wait(
    nodes: Sequence[LocalNode], reached: Callable[[dict[str, Any]], Any]
) -> list[dict[str, Any]]:
    """Return the nodes' status once each one's mode satisfies `reached`."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while True:
        reports = [node.ask("status") for node in nodes]
        if all(reached(section(report)) for report in reports):
            return reports
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"the daemons have not made progress: {nodes[0].tail()}")
        time.sleep(_POLL_S)


def finish(nodes: Sequence[LocalNode]) -> Result:
    reports = wait(nodes, lambda status: status.get("finished"))
    exports = [node.paths.state_dir.with_suffix(".export") for node in nodes]
    for node, path in zip(nodes, exports, strict=True):
        run_command(node, "export", path, "--last")
    return Result(exports, reports)


def train(task: Task, run_file: Path, sound: int, fault: str = "") -> Result:
    with running(task, run_file, sound, fault) as nodes:
        return finish(nodes)
