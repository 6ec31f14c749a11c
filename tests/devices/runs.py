"""Tiny runs of each mode, whose activations are larger than their parameters, and daemons to train them."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from murmura.node.errors import NodeError
from murmura.swarm.inputs.data.legacy.text import read_text
from testkit.node.processes import Daemon
from testkit.patience import PATIENCE_S

TABLES = {
    "collective": "local_steps = 1\npeers_to_start = {peers}\ngather_ceiling_s = 60.0",
    "gossip": "neighbours_to_start = {others}",
    "pipeline": "stages = {peers}\nmicrobatches = 1",
    "moe": "grid = [2]\nk = 1\nexperts_per_node = 128",
}


def write_run(folder: Path, mode: str, *, peers: int = 1, steps: int = 2, layers: int = 2) -> Path:
    text, path = folder / "text.txt", folder / "run.toml"
    text.write_text("all work and no play makes jack a dull boy\n" * 400)
    path.write_text(f"""\
name = "devices"
mode = "{mode}"
[data]
pattern = "{text}"
sha256 = "{read_text(str(text), bytes_max=1 << 20).sha256}"
[model]
layers = {layers}
width = 8
heads = 1
context = 16
[optimizer]
lr = 1e-2
warmup_steps = 0
[training]
batch = 8
steps = {steps}
evaluate_every = {steps}
evaluation_samples = 8
[{mode}]
{TABLES[mode].format(peers=peers, others=peers - 1)}
""")
    return path


def start(started: list[Daemon], folder: Path, launcher: str, *flags: str) -> Daemon:
    command = sys.executable, "-P", "-m", launcher
    started.append(Daemon(folder, "--notices", "off", "--nice", "0", *flags, command=command))
    started[-1].wait_ready()
    return started[-1]


def until(node: Daemon, reached: Callable[[dict], object]) -> dict:
    """Return the first status that meets a condition."""
    deadline_s = time.monotonic() + PATIENCE_S
    while True:
        with suppress(NodeError):  # it may be restarting
            if reached(status := node.ask("status")):
                return status
        assert time.monotonic() < deadline_s, node.tail()
        time.sleep(0.1)
