"""Measurements on real daemons whose devices are CPU processes."""

from __future__ import annotations

import os
import signal
import time
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from safetensors.torch import load_file

from benchmarks.affinity import allowed_cores
from benchmarks.multi_device.results import Parameters, Together, difference, sent_bytes
from murmura.node.machine.control.local import MURMURA, LocalNode
from murmura.swarm.inputs.data.legacy.text import read_text

_TIMEOUT_S: Final = 900.0
_RUN: Final = """\
name = "devices"
mode = "collective"
[data]
pattern = "{{stdlib}}/argparse.py"
sha256 = "{sha256}"
[model]
layers = 2
width = 64
heads = 2
context = 32
[training]
batch = 12
steps = {steps}
evaluate_every = {steps}
evaluation_samples = 12
[collective]
local_steps = 4
peers_to_start = {peers}
gather_floor_s = 60.0
gather_ceiling_s = 120.0
"""


def write_small_run(folder: Path, *, steps: int, peers: int = 1) -> Path:
    sha256 = read_text("{stdlib}/argparse.py", bytes_max=1 << 20).sha256
    path = folder / "small.toml"
    path.write_text(_RUN.format(sha256=sha256, steps=steps, peers=peers))
    return path


def start(state_dir: Path, devices: int, *flags: str, cores: str = "") -> LocalNode:
    """Start a daemon with one thread per device, pinned to `cores` if they are given."""
    flags += ("--device", ",".join(["cpu"] * devices), "--threads", str(devices))
    command = ("taskset", "--cpu-list", cores, *MURMURA) if cores else MURMURA
    return LocalNode(state_dir, *flags, "--nice", "0", "--notices", "off", command=command)


def wait_for(node: LocalNode, key: str, least: float = 1, every_s: float = 0.2) -> dict[str, Any]:
    """Return the status of training once one of its values has reached `least`."""
    deadline_s = time.monotonic() + _TIMEOUT_S
    while time.monotonic() < deadline_s:
        status: dict[str, Any] = node.ask("status")["services"].get("collective", {})
        if (status.get(key) or 0) >= least:
            return status
        time.sleep(every_s)
    raise TimeoutError(f"{key} has not reached {least}: {node.tail()}")


def export(node: LocalNode) -> Parameters:
    wait_for(node, "finished")
    path = node.paths.state_dir / "export.safetensors"
    node.ask("export", timeout_s=_TIMEOUT_S, path=str(path))
    return load_file(path)


def worker_pids(node: LocalNode) -> list[int]:
    commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in node.family()}
    return sorted(pid for pid, command in commands.items() if b"learner.workers" in command)


def parameter_difference(folder: Path) -> float:
    """Train the same run with one device and with two. One identity gives both the same batches."""
    run_file = str(write_small_run(folder, steps=12))
    exports: list[Parameters] = []
    for devices in (1, 2):
        state_dir = folder / str(devices)
        if exports:
            state_dir.mkdir(mode=0o700)
            (state_dir / "identity.key").hardlink_to(folder / "1" / "identity.key")
        with start(state_dir, devices, "--run", run_file) as node:
            node.wait_ready()
            exports.append(export(node))
            node.stop()
    return difference(*exports)


def together(folder: Path) -> Together:
    run_file = str(write_small_run(folder, steps=80, peers=3))
    with ExitStack() as stack:
        nodes = [stack.enter_context(start(folder / "3", 3, "--run", run_file))]
        nodes[0].wait_ready()
        flags = "--run", run_file, "--join", nodes[0].ask("invite")["invite"]
        for devices in (2, 1):
            nodes.insert(0, stack.enter_context(start(folder / str(devices), devices, *flags)))
            nodes[0].wait_ready()
        exports = list(map(export, nodes))
        if [wait_for(node, "finished")["devices"] for node in nodes] != [1, 2, 3]:
            raise RuntimeError("a daemon has not used all of its devices")
        return Together.of(exports, *(sent_bytes(node.ask("status")) for node in nodes[:2]))


@dataclass(frozen=True, slots=True)
class Timed:
    training_seconds: float
    validation_loss: float


def timed(folder: Path, run_file: Path, devices: int) -> Timed:
    """Train a run to its end with a core per device."""
    cores = ",".join(map(str, allowed_cores()[:devices]))
    with start(folder, devices, "--run", str(run_file), cores=cores) as node:
        node.wait_ready()
        status = wait_for(node, "finished", every_s=2.0)
        return Timed(status["training_seconds"], status["held_out_loss"])


def seconds_after_kill(folder: Path, run_file: Path) -> float:
    """Kill the worker of a daemon, and return the time until a new one has loaded and connected."""
    with start(folder, 2, "--run", str(run_file)) as node:
        node.wait_ready()
        wait_for(node, "step")
        (worker,) = worker_pids(node)
        killed_s = time.monotonic()
        os.kill(worker, signal.SIGKILL)
        wait_for(node, "worker_restarts")
        wait_for(node, "devices", 2)
        return time.monotonic() - killed_s
