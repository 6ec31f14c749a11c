"""Run commands and nodes on one core, and time them."""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from benchmarks.job.ours import TIMEOUT_S, on_core
from benchmarks.loopback import LOCAL, USUAL
from murmura.node.errors import NodeError
from murmura.node.machine.control.local import MURMURA, LocalNode, Process

_POLL_S: Final = 0.2


def timed(*command: str | Path, typed: str = "") -> tuple[float, str]:
    """Return a command's seconds and output. Raises NodeError."""
    began_s = time.monotonic()
    done = subprocess.run(
        [*on_core(0), *command],
        input=typed,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise NodeError(f"`{' '.join(map(str, command))}` failed", done.stderr)
    return time.monotonic() - began_s, done.stdout


def script(name: str, *arguments: str | Path) -> tuple[float, str]:
    """Time a file of this package."""
    return timed(sys.executable, "-P", Path(__file__).with_name(name), *arguments)


class Command(LocalNode):
    """A `murmura train` or `join`."""

    def __init__(
        self,
        verb: str,
        state_dir: Path,
        *words: str | Path,
        core: int = 0,
        environ: Mapping[str, str] | None = None,
    ) -> None:
        self._verb = verb
        flags = *map(str, words), *LOCAL, *USUAL
        super().__init__(state_dir, *flags, environ=environ, command=(*on_core(core), *MURMURA))

    def _spawn(self, arguments: Sequence[str], environ: Mapping[str, str]) -> Process:
        return super()._spawn((self._verb, *arguments[1:]), environ)

    def training(self) -> dict[str, Any]:
        """Return the mode's status; empty while the node starts or exits."""
        with suppress(NodeError):
            return dict(self.ask("status")["services"].get("collective", {}))
        return {}

    def seconds_until(self, is_there: Callable[[], object]) -> float:
        """Count from the start of the command. Raises NodeError."""
        while not is_there():
            if self.process.poll() or time.monotonic() > self.started_s + TIMEOUT_S:
                raise NodeError(f"`murmura {self._verb}` failed", self.tail())
            time.sleep(_POLL_S)
        return time.monotonic() - self.started_s
