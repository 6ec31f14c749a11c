"""Measurements on scripts whose ranks are real processes. They meet through a file, on loopback."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final, Self, TypeVar

from safetensors.torch import load_file

from benchmarks.multi_device.results import Parameters, Together, difference, sent_bytes

T = TypeVar("T")
_TIMEOUT_S: Final = 600.0
_ROOT: Final = Path(__file__).resolve().parents[2]


class Script:
    """The ranks of one peer, without a launcher that would end them if one fails."""

    def __init__(self, folder: Path, wrapper: str = "", ranks: int = 1, **options: Any) -> None:
        usual = {"lora": False, "invite": None, "peers": 1, "steps": 12, "data_seed": 0}
        job = json.dumps({"wrapper": wrapper, "ranks": ranks} | usual | options)
        folder.mkdir()
        self.folder = folder
        self.processes: list[subprocess.Popen[bytes]] = []
        for rank in range(ranks):
            command = sys.executable, "-m", "benchmarks.multi_device.script", folder, str(rank), job
            with (folder / f"{rank}.log").open("wb") as log:
                self.processes.append(subprocess.Popen(command, stdout=log, stderr=log, cwd=_ROOT))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self.processes:
            process.kill()
            process.wait()

    def log(self, rank: int = 0) -> str:
        return (self.folder / f"{rank}.log").read_text()

    def invite(self) -> str:
        return self.until(lambda: re.search(r"(murmura1\S+)\n", self.log()))[1]

    def wait_for_step(self) -> None:
        self.until((self.folder / "stepped0").exists)

    def until(self, condition: Callable[[], T | None]) -> T:
        deadline_s = time.monotonic() + _TIMEOUT_S
        while not (found := condition()):
            if time.monotonic() > deadline_s or any(each.poll() for each in self.processes):
                raise RuntimeError("\n".join(map(self.log, range(len(self.processes)))))
            time.sleep(0.05)
        return found

    def finish(self) -> list[Parameters]:
        """Return the final model of each rank."""
        self.until(lambda: all(process.poll() == 0 for process in self.processes))
        return [load_file(self.folder / f"{n}.safetensors") for n in range(len(self.processes))]

    def status(self, rank: int = 0) -> dict[str, Any]:
        return dict(json.loads((self.folder / f"{rank}.json").read_text()))


def differences(folder: Path, *, lora: bool) -> dict[str, float]:
    """Return how far two ranks end from one process, after three outer steps."""
    with Script(folder / "one", lora=lora) as alone:
        (expected,) = alone.finish()
    found = {}
    for wrapper in ("ddp", "fsdp2"):
        with Script(folder / wrapper, wrapper, 2, lora=lora) as script:
            found[wrapper] = max(difference(expected, model) for model in script.finish())
    return found


def together(folder: Path) -> tuple[Together, list[dict[str, Any]]]:
    """Train with three ranks of FSDP2, two of DDP and one process. Also return their statuses."""
    with ExitStack() as stack:
        three = stack.enter_context(Script(folder / "3", "fsdp2", 3, peers=3, steps=40))
        invite = three.invite()
        two = stack.enter_context(Script(folder / "2", "ddp", 2, invite=invite, data_seed=1))
        one = stack.enter_context(Script(folder / "1", invite=invite, data_seed=2))
        models = [model for script in (one, two, three) for model in script.finish()]
        statuses = [script.status() for script in (one, two, three)]
    return Together.of(models, *map(sent_bytes, statuses[:2])), statuses


def seconds_after_kill(folder: Path, wrapper: str, rank: int) -> float:
    """Kill one rank of two, and return the time until the other has exited."""
    with Script(folder, wrapper, 2, steps=None) as script:
        script.wait_for_step()
        killed_s = time.monotonic()
        script.processes[rank].kill()
        if not script.processes[1 - rank].wait(_TIMEOUT_S):
            raise RuntimeError("a rank has exited as if nothing had happened")
        return time.monotonic() - killed_s
