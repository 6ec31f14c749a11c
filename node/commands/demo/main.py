"""`murmura demo`: the setup common to all scenarios: work directory, screen, output and exit code."""

from __future__ import annotations

import importlib
import importlib.util
import json
import os
import shutil
import signal
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from murmura.node import exit_codes
from murmura.node.commands.demo.result import Options, Result, Slow
from murmura.node.commands.demo.screen import Screen, open_screen
from murmura.node.errors import NodeError
from murmura.node.machine.host.config import NodeConfig
from murmura.node.machine.host.paths import SOCKET_NAME_BYTES_MAX, temporary_root
from murmura.node.stored.exports.destination import occupation
from murmura.node.stored.forecast.memory import memory_free_bytes
from murmura.swarm.runtime.extras import check_extras
from murmura.swarm.runtime.system.readings import process_age_s

SCENARIOS: Final = {
    "pipeline": "murmura.node.commands.demo.scenarios.pipeline.scenario",
    "gossip": "murmura.node.commands.demo.scenarios.gossip.scenario",
    "collective": "murmura.node.commands.demo.scenarios.collective.scenario",
    "moe": "murmura.node.commands.demo.scenarios.moe.scenario",
}
"""Mode -> module with `run(options, folder, screen, *, model) -> Result`."""
MEMORY_MB: Final = {"pipeline": 2300, "gossip": 2700, "collective": 1500, "moe": 1900}
"""The total memory of each scenario's nodes: 300 MB per node, mostly torch."""
POWER_LOSS: Final = "murmura.node.commands.demo.scenarios.pipeline.power_loss"
"""Replaces the default pipeline scenario."""
ATTACKED: Final = {
    "pipeline": "murmura.node.commands.demo.scenarios.pipeline.attacked",
    "collective": "murmura.node.commands.demo.scenarios.collective.attacked",
}
MODEL_FILE: Final = "murmura-demo.safetensors"
_KEPT: Final = ("run.toml", "*.log")
_MARK: Final = ".murmura-demo"
"""In the directory of `--keep`: a later demo may replace the files there."""


def run(options: Options) -> int:
    """Run the demo; return 0 if the result is correct, however slow. Raises NodeError if unfinished."""
    began_s = time.monotonic() - process_age_s()
    model = ((options.keep or Path.cwd()) / MODEL_FILE).absolute()
    _require_writable(model.parent, make=options.keep is not None)
    check_paths(model, options.keep)
    check_machine(options, free_mb=memory_free_bytes(NodeConfig()) >> 20)
    scenario = importlib.import_module(_story(options))
    with _sigterm_as_interrupt(), _work_folder(options.keep) as folder:
        screen = open_screen(began_s=began_s)
        result = _play(scenario.run, options, folder, screen, model)
    out = sys.stderr if options.as_json else sys.stdout
    out.write(result.summary)
    out.write(f"\nThe trained model: {model}\n")
    if options.keep is not None:
        out.write(f"Logs, journals and run file: {options.keep}\n")
    for sentence in result.broken:
        sys.stderr.write(
            f"murmura demo: {'slow: ' if isinstance(sentence, Slow) else ''}{sentence}\n"
        )
    if options.as_json:
        sys.stderr.flush()
        sys.stdout.write(json.dumps(result.figures, indent=2) + "\n")
    return exit_codes.FAILED if result.wrong else exit_codes.OK


def _story(options: Options) -> str:
    if options.power_loss:
        return POWER_LOSS
    return (ATTACKED if options.attackers else SCENARIOS)[options.mode]


def _play(scenario: Any, options: Options, folder: Path, screen: Screen, model: Path) -> Result:
    try:
        result: Result = scenario(options, folder, screen, model=model)
    except KeyboardInterrupt:
        screen.say("interrupted: every node has been killed")
        raise
    finally:
        screen.close()
    return result


@contextmanager
def _work_folder(keep: Path | None) -> Iterator[Path]:
    """Yield a private directory with a path short enough for sockets. Artifacts go to `keep`."""
    longest = len("/murmura-12345678/name-of-a-node/run") + SOCKET_NAME_BYTES_MAX
    folder = Path(tempfile.mkdtemp(prefix="murmura-", dir=temporary_root(longest)))
    try:
        yield folder
    finally:
        if keep is not None:
            _keep(folder, keep)
        shutil.rmtree(folder, ignore_errors=True)


def _keep(folder: Path, keep: Path) -> None:
    """Copy the run file, logs and journals, even after a failure, but not keys or sockets."""
    (keep / _MARK).touch()
    for pattern in (*_KEPT, "**/log", "**/runs/*/records.msgpack"):
        for source in folder.glob(pattern):
            of_node, _, _ = str(source.relative_to(folder).parent).partition("runs")
            target = keep / of_node / source.name
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(source, target)


def check_paths(model: Path, keep: Path | None) -> None:
    """Raise NodeError if the demo would replace a file that no demo wrote."""
    if problem := occupation(model, None):
        raise NodeError(problem, "move it, or name another directory with --keep")
    if keep is None or (keep / _MARK).exists():
        return
    if files := [file for pattern in _KEPT for file in keep.glob(pattern)]:
        raise NodeError(f"the demo may replace {files[0]}", "name a new directory with --keep")


def _require_writable(folder: Path, *, make: bool) -> None:
    """Fail now rather than after three minutes."""
    try:
        if make:
            folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise NodeError(f"cannot create {folder}: {error.strerror}") from error
    if not os.access(folder, os.W_OK | os.X_OK):
        raise NodeError(
            f"the model cannot be written to {folder}",
            "start the demo in a writable directory, or name one with --keep",
        )


def check_machine(options: Options, *, free_mb: int) -> None:
    """Raise NodeError if this machine cannot run the demo, before eight nodes each fail in turn."""
    needed_mb = MEMORY_MB["gossip" if options.attackers else options.mode]  # eight nodes
    if free_mb < needed_mb:
        raise NodeError(
            f"the demo of mode {options.mode} takes {needed_mb} MB of memory, {free_mb} MB are free",
            "close some programs, or try --mode collective, which takes the least",
        )
    if options.mode == "gossip":
        check_extras({"sklearn": "digits"}, "the demo of mode gossip", NodeError)


@contextmanager
def _sigterm_as_interrupt() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C, so that nodes do not outlive the demo."""

    def interrupt(number: int, frame: Any) -> None:
        raise KeyboardInterrupt

    before = signal.signal(signal.SIGTERM, interrupt)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
