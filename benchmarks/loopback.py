"""The daemons of one private run, on loopback."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from murmura.node.machine.control.local import MURMURA, LocalNode

USUAL: Final = ("--threads", "1", "--nice", "0", "--notices", "off")
LOCAL: Final = (
    "--listen",
    "/ip4/127.0.0.1/tcp/0",
    "--no-port-map",
    "--no-page",
    "--device",
    "cpu",
)


def state_dir(run_file: Path, member: int) -> Path:
    return run_file.with_name(f"{run_file.stem}-{member}")


def create_run(run_file: Path, *arguments: str | Path) -> Path:
    """Save what `murmura new` prints. The founder's state directory gets the owner's key."""
    environ = {**os.environ, "MURMURA_STATE_DIR": str(state_dir(run_file, 0))}
    run_file.write_bytes(subprocess.check_output([*MURMURA, "new", *arguments], env=environ))
    return run_file


def run_command(node: LocalNode, *words: str | Path) -> None:
    command = [*MURMURA, *words, "--state-dir", node.paths.state_dir]
    subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)


class Members:
    """The stack ends the daemons. `inputs` are the flags that give joiners the model and the data."""

    def __init__(self, stack: ExitStack, run_file: Path, *inputs: str) -> None:
        self.nodes: list[LocalNode] = []
        self._stack = stack
        self._run_file = run_file
        self._inputs = inputs

    def start(self, command: Sequence[str] = MURMURA) -> LocalNode:
        """Found the run, or join it with an invite from its newest member."""
        role: tuple[str, ...] = ("--run", str(self._run_file))
        if self.nodes:
            role = ("--join", self.nodes[-1].ask("invite")["invite"], *self._inputs)
        node = LocalNode(state_dir(self._run_file, len(self.nodes)), *role, *USUAL, command=command)
        self.nodes.append(self._stack.enter_context(node))
        node.wait_ready()
        return node
