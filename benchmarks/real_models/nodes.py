"""Some daemons on this machine that train a run together. Only the first has the model and the text."""

from __future__ import annotations

import json
import re
import statistics
import subprocess
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.cli.commands.new import run_file_for
from murmura.node.machine.control.local import MURMURA, LocalNode, stop_all
from murmura.protocols.run.training import TrainingSpec

WAIT_S: Final = 1800.0
_ASK_EVERY_S: Final = 0.2
_LOOPBACK: Final = "10000Mbit"
_REPLACES: Final = {"steps": "steps|tokens|passes", "local_steps": "local_steps|recipe"}
"""Keys that exclude each other."""


@dataclass(frozen=True, slots=True)
class Trained:
    """What the nodes of one run did."""

    tokens_per_second: float
    """From the first step to the last."""
    join_seconds: float
    """From the invite to the first step of the node that joined last."""
    memory_mb: tuple[int, ...]
    """The most that each node took, its transport and directory included."""
    sections: tuple[dict[str, Any], ...]
    """What the mode of each node said of itself at the end."""


def write_run(
    path: Path,
    text: str,
    model: Path,
    values: Mapping[str, object],
    **options: Any,
) -> Path:
    """Write what `murmura new` writes with these options, and change some values."""
    options["all_weights"] = not options.get("rank")
    run = run_file_for(text, name="benchmark", model=str(model), **options)
    for key, value in values.items():
        run, count = re.subn(rf"(?m)^({_REPLACES.get(key, key)}) = .*", f"{key} = {value}", run)
        if count:
            continue
        if key in {field.name for field in fields(TrainingSpec)}:
            run = re.sub(r"(?m)^\[training\].*", rf"\g<0>\n{key} = {value}", run)
        else:
            run += f"{key} = {value}\n"  # the mode's table is the last one
    path.write_text(run)
    return path


def train(
    folder: Path,
    run_file: Path,
    *,
    count: int,
    step_tokens: float,
    tuned: Path,
    merged: bool = False,
) -> Trained:
    """Train a run to its end, and have the last node export it.

    Args:
      folder: a short path, for state folders.
      step_tokens: of one step, of all nodes together.
      merged: export the whole model, though adapters are trained.
    """
    usual = ("--threads", "1", "--nice", "0", "--notices", "off")
    with ExitStack() as stack:
        nodes = [stack.enter_context(LocalNode(folder / "0", "--run", str(run_file), *usual))]
        nodes[0].wait_ready(WAIT_S)
        invite = nodes[0].ask("invite")["invite"]
        began_s = time.monotonic()
        for index in range(1, count):
            joiner = LocalNode(folder / str(index), "--join", invite, *usual)
            nodes.append(stack.enter_context(joiner))
            joiner.wait_ready(WAIT_S)
        memory = [0] * count
        steps_s: dict[int, float] = {}
        while True:
            reports = [node.ask("status") for node in nodes]
            sections = [report["services"].get(report["run"]["mode"], {}) for report in reports]
            used = [report["resources"]["memory_bytes"] or 0 for report in reports]
            memory = [max(pair) for pair in zip(memory, used, strict=True)]
            step = sections[-1].get("step") or 0
            steps_s.setdefault(step, time.monotonic())
            if step and all(_is_done(section) for section in sections):
                break
            if time.monotonic() > began_s + WAIT_S:
                raise TimeoutError(f"step {step} after {WAIT_S:g} s: {nodes[-1].tail()}")
            time.sleep(_ASK_EVERY_S)
        options = {"merged": True} if merged else {}
        nodes[-1].ask("export", timeout_s=WAIT_S, path=str(tuned), dtype="float32", **options)
        stop_all(nodes)
    first, last = min(step for step in steps_s if step), max(steps_s)
    return Trained(
        (last - first) * step_tokens / max(1e-9, steps_s[last] - steps_s[first]),
        steps_s[first] - began_s,
        tuple(used >> 20 for used in memory),
        tuple(sections),
    )


def planned(run_file: Path, nodes: int, sample_tokens: float) -> dict[str, Any]:
    """Return what `murmura plan` says of the run. It is asked as many times at once as there are nodes, which share this machine as well."""
    options = ("--nodes", str(nodes), "--threads", "1", "--upload", _LOOPBACK, "--seconds", "10")
    command = [*MURMURA, "plan", str(run_file), *options, "--json"]
    asked = [subprocess.Popen(command, stdout=subprocess.PIPE, text=True) for _ in range(nodes)]
    plans = [json.loads(process.communicate()[0])["plans"][0] for process in asked]
    rate = statistics.fmean(plan["samples_per_second"] for plan in plans)
    return {
        "tokens_per_second": round(rate * sample_tokens, 1),
        "memory_mb": plans[0]["memory_bytes"] >> 20,
    }


def _is_done(section: dict[str, Any]) -> bool:
    return section.get("step") == section.get("steps") and bool(section.get("finished", True))
