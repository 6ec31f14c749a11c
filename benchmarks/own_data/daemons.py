"""Train and export with real daemons, through the commands that a user types."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from murmura.node.machine.control.local import MURMURA, LocalNode

_STALLED_S: Final = 1200.0
FLAGS: Final = ("--device", "cpu", "--threads", "1", "--nice", "0", "--notices", "off")


def murmura(state: Path, *arguments: object) -> str:
    environ = os.environ | {"MURMURA_STATE_DIR": str(state), "MURMURA_THREADS": "1"}
    command = [*MURMURA, *map(str, arguments)]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"murmura {arguments[0]} failed: {done.stderr}")
    return done.stdout


def train(folder: Path, datasets: Mapping[str, Path], *options: str) -> dict[str, dict[str, Any]]:
    """Run a daemon per dataset to the end, write each `NAME.best`, and return their statuses.

    Args:
      options: of `murmura new`, for the first member. With `--own-data`, `NAME.personal` is written too.
    """
    folder.mkdir()
    founder = next(iter(datasets))
    file = folder / "run.toml"
    file.write_text(murmura(folder / founder, "new", datasets[founder], *options))
    with ExitStack() as stack:
        nodes: dict[str, LocalNode] = {}
        for name, data in datasets.items():
            how = (data, "--join", nodes[founder].ask("invite")["invite"]) if nodes else (file,)
            nodes[name] = stack.enter_context(LocalNode(folder / name, *map(str, how), *FLAGS))
            nodes[name].wait_ready()
        statuses = {name: finish(node) for name, node in nodes.items()}
        for name in nodes:
            murmura(folder / name, "export", folder / f"{name}.best", "--best")
            if "--own-data" in options:
                murmura(folder / name, "export", folder / f"{name}.personal", "--personal")
    return statuses


def finish(node: LocalNode) -> dict[str, Any]:
    """Return the mode's status at the end. Raises TimeoutError if the run stays at one step."""
    step = None
    deadline_s = time.monotonic() + _STALLED_S
    while time.monotonic() < deadline_s:
        status = node.ask("status", timeout_s=60.0)
        section: dict[str, Any] = status["services"].get(status["run"]["mode"], {})
        if section.get("finished"):
            return section
        if section.get("step") != step:
            step = section.get("step")
            deadline_s = time.monotonic() + _STALLED_S
        time.sleep(1.0)
    raise TimeoutError(f"a daemon has not finished: {node.tail()}")
