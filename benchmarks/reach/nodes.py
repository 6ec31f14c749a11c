"""Home and public nodes that train the demo's pipeline."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from murmura.node.commands.demo.scenarios.pipeline.plan import make_plan
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import MURMURA, LocalNode
from testkit.patience import PATIENCE_S
from testkit.processes.homes import PORT, Homes, Router, open_homes

DELAY_MS: Final = 20
"""In each direction of each home's link."""
HELPS: Final = ("--no-host", "--no-train")


class Nodes:
    """The nodes of one run, by host name. The first to start creates the run."""

    def __init__(self, stack: ExitStack, homes: Homes, folder: Path, run_file: Path) -> None:
        self._stack = stack
        self._homes = homes
        self._folder = folder
        self._run_file = run_file
        self._flags: dict[str, tuple[str, ...]] = {}
        self._invite = ""
        self.living: dict[str, LocalNode] = {}

    def start(self, name: str, *flags: str) -> LocalNode:
        """Start a node on a host, or restart it with its original flags."""
        entry = ("--join", self._invite) if self._invite else ("--run", str(self._run_file))
        self._flags.setdefault(name, (*entry, *flags))
        node = self._stack.enter_context(
            LocalNode(
                self._folder / name,
                "--listen",
                f"/ip4/0.0.0.0/tcp/{PORT}",
                "--threads",
                "1",
                "--notices",
                "off",
                *self._flags[name],
                environ={**os.environ, "HOME": str(self._folder)},
                command=("nsenter", f"--net={self._homes.namespace(name)}", *MURMURA),
            )
        )
        self.living[name] = node
        if not self._invite:
            node.wait_ready(PATIENCE_S)
            self._invite = node.ask("invite")["invite"]
        return node

    def namespace(self, name: str) -> Path:
        return self._homes.namespace(name)

    def step(self) -> int:
        """Return the newest step that any node knows."""
        return max(step_of(node) for node in self.living.values())

    def wait_for_step(self, step: int) -> int:
        deadline_s = time.monotonic() + 2 * PATIENCE_S
        while (reached := self.step()) < step:
            if time.monotonic() > deadline_s:
                tails = (f"{name}: {node.tail(8)}" for name, node in self.living.items())
                raise NodeError(f"step {step} was not reached in time", "\n".join(tails))
            time.sleep(0.05)
        return reached


@contextmanager
def nodes_at_home(*kinds: Router, replicas: int = 1, delay_ms: int = DELAY_MS) -> Iterator[Nodes]:
    """Create homes behind these routers, and stop all nodes on exit.

    Args:
      replicas: Replicas per stage required before the first step.
    """
    with ExitStack() as stack:
        # A short path: a unix socket's has at most 107 bytes.
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="murmura-")))
        homes = stack.enter_context(open_homes(*kinds, delay_ms=delay_ms))
        run_file = make_plan(folder / "run.toml", data="", steps=100_000, dtype="float32").run_file
        text = run_file.read_text("utf-8")
        text = text.replace("replicas_to_start = 2", f"replicas_to_start = {replicas}")
        run_file.write_text(text, "utf-8")
        yield Nodes(stack, homes, folder, run_file)


def step_of(node: LocalNode) -> int:
    """Return the step that a node knows, or 0 if it does not respond."""
    try:
        return int(node.ask("status")["services"].get("pipeline", {}).get("step") or 0)
    except NodeError:
        return 0
