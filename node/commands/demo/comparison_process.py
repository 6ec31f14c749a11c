"""Runs the baseline's training and evaluation in a subprocess, so that the demo imports no torch.

The subprocess prints one JSON object per line: its progress, and finally its result.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.screen import Screen
from murmura.node.errors import NodeError

_PASSIVE: Final = {"OMP_WAIT_POLICY": "PASSIVE"}
"""Waiting threads must sleep, not spin: on a busy machine, torch with two spinning threads is eight
times slower.
"""


def messages_of(command: Sequence[str], log: Path) -> Iterator[dict[str, Any]]:
    """Run the subprocess and yield its messages.

    Args:
      log: receives the process's stderr.
    Raises:
      NodeError: the process did not exit cleanly.
    """
    with (
        log.open("wb") as errors,
        subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=errors,
            text=True,
            env={**os.environ, **_PASSIVE},
        ) as process,
    ):
        try:
            assert process.stdout is not None
            for line in process.stdout:
                yield json.loads(line)
            code = process.wait()
        finally:
            process.terminate()
    if code:
        lines = log.read_text("utf-8", "replace").splitlines()[-20:]
        raise NodeError(
            f"the process that trains for comparison ended with exit code {code}; its log ends:",
            "\n  ".join(lines),
        )


def compared(
    module: str, arguments: Sequence[object], folder: Path, screen: Screen
) -> dict[str, Any]:
    """Run a module that evaluates the models and a baseline; return its result. Raises NodeError."""
    command = [sys.executable, "-P", "-m", module, *map(str, arguments)]
    result: dict[str, Any] = {}
    for message in messages_of(command, folder / "reference.log"):
        if "doing" in message:
            screen.say(f"comparing: {message['doing']}")
        else:
            result = message
    return result


def tell(message: dict[str, Any]) -> None:
    """Send a message from the subprocess to the demo."""
    sys.stdout.write(json.dumps(message) + "\n")
    sys.stdout.flush()
