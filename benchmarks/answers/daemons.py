"""Two real daemons tune a model, through the commands that a user types."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.own_data.daemons import FLAGS, finish, murmura
from murmura.node.machine.control.local import LocalNode


@dataclass(frozen=True, slots=True)
class Tuned:
    export: Path
    state: Path
    """Of the member that has exported it."""
    status: dict[str, Any]
    took_best: bool
    seconds: float

    def verdicts(self, data: Path) -> dict[str, dict[str, Any]]:
        """Return the rows of `murmura eval`, by question."""
        output = murmura(self.state, "eval", self.export, data, "--no-before", "--json")
        return {row["question"]: row for row in json.loads(output)["rows"]}


def tune(folder: Path, datasets: Sequence[Path], *options: str) -> Tuned:
    """Run a daemon per dataset to the end, and export the model that the founder's node recommends.

    Args:
      options: of `murmura new`, besides the number of members.
    """
    folder.mkdir()
    states = [folder / str(index) for index in range(len(datasets))]
    file = folder / "run.toml"
    file.write_text(murmura(states[0], "new", datasets[0], "--members", len(states), *options))
    started_s = time.monotonic()
    model = options[options.index("--model") + 1]
    with ExitStack() as stack:
        nodes: list[LocalNode] = []
        for state, data in zip(states, datasets, strict=True):
            how: tuple[object, ...] = (file,)
            if nodes:
                how = (data, "--join", nodes[0].ask("invite")["invite"], "--model", model)
            nodes.append(stack.enter_context(LocalNode(state, *map(str, how), *FLAGS)))
            nodes[-1].wait_ready()
        status, *_ = [finish(node) for node in nodes]
        seconds = time.monotonic() - started_s
        exported = json.loads(murmura(states[0], "export", folder / "tuned", "--json"))
        took_best = exported["step"] < status["step"]
    return Tuned(folder / "tuned", states[0], status, took_best, seconds)
