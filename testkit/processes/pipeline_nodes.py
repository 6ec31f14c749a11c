"""Start daemons for one run file, and measure their progress."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from murmura.node.machine.control.local import MURMURA, LocalNode
from murmura.swarm.inputs.data.legacy.text import read_text

PATTERN: Final = "{stdlib}/*.py"
RUN: Final = """
name = "pipeline"
[data]
pattern = "{pattern}"
sha256 = "{sha256}"
[model]
layers = 6
width = {width}
context = 128
[pipeline]
stages = {stages}
microbatches = 24
direct = true
[training]
batch = {batch}
steps = 1000000
evaluate_every = 0
"""
"""A step has 24 microbatches."""
USUAL: Final = ("--threads", "1", "--nice", "0")
"""Flags of a daemon that shares the machine with others."""


def write_run(path: Path, text: str, **values: Any) -> Path:
    """Write a run file from a template, with the hash of its text."""
    sha256 = read_text(PATTERN, bytes_max=16 << 20).sha256
    path.write_text(text.format(pattern=PATTERN, sha256=sha256, **values))
    return path


def start(
    stack: ExitStack,
    folder: Path,
    run: Path,
    count: int,
    command: Sequence[str] = MURMURA,
    *,
    flags: Sequence[str] = (*USUAL, "--no-checkpoints"),
) -> list[LocalNode]:
    """Start `count` daemons, which exit with the stack. The first one creates the run."""
    first = stack.enter_context(LocalNode(folder / "0", "--run", str(run), *flags, command=command))
    first.wait_ready()
    others = [
        stack.enter_context(join(first, folder / str(number), run, command, flags=flags))
        for number in range(1, count)
    ]
    return [first, *others]


def join(
    member: LocalNode,
    folder: Path,
    run: Path,
    command: Sequence[str] = MURMURA,
    *,
    flags: Sequence[str] = USUAL,
) -> LocalNode:
    """Start a daemon with an invite from `member`."""
    invite = member.ask("invite")["invite"]
    return LocalNode(folder, "--run", str(run), *flags, "--join", invite, command=command)


def step_in(status: dict[str, Any]) -> int:
    """Return the step in a status."""
    return int(status["services"].get("pipeline", {}).get("step") or 0)


def counted_in(status: dict[str, Any]) -> int:
    """Return how many microbatches a node has counted at its stage."""
    return int(status["services"].get("pipeline", {}).get("microbatches_counted") or 0)


def counted_per_second(nodes: Sequence[LocalNode], seconds: float) -> float:
    """Measure the microbatches per second of a pipeline with one node per stage."""
    before = sum(counted_in(node.ask("status")) for node in nodes)
    began_s = time.monotonic()
    time.sleep(seconds)
    after = sum(counted_in(node.ask("status")) for node in nodes)
    took_s = time.monotonic()
    return (after - before) / len(nodes) / (took_s - began_s)
