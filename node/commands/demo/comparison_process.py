"""Runs a scenario's baseline in a subprocess, so that the demo imports no torch.

A baseline is a function of the run and the swarm's models. The subprocess prints one JSON object
per line: the function's progress, and finally its result.
"""

from __future__ import annotations

import json
import os
import pkgutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final

from murmura.node.commands.demo.screen import Screen
from murmura.node.errors import NodeError
from murmura.node.stored.run_file.reading import read_run_file

_COMMAND: Final = (sys.executable, "-P", "-m", "murmura.node.commands.demo.comparison_process")
_SCENARIOS: Final = "murmura.node.commands.demo.scenarios"
_PASSIVE: Final = {"OMP_WAIT_POLICY": "PASSIVE"}
"""Waiting threads must sleep, not spin: on a busy machine, torch with two spinning threads is eight
times slower.
"""


def compared(
    baseline: str,
    run_file: Path,
    models: Sequence[Path],
    screen: Screen | None = None,
    **options: object,
) -> dict[str, Any]:
    """Return a baseline's result. Its log is written beside the first model. Raises NodeError.

    Args:
      baseline: a function in `scenarios`, such as `moe.baseline:compare`.
      options: its keyword arguments, which JSON must be able to express.
    """
    command = [*_COMMAND, baseline, json.dumps(options), *map(str, (run_file, *models))]
    result: dict[str, Any] = {}
    for message in _messages_of(command, models[0].with_name("reference.log")):
        if "result" in message:
            result = message["result"]
        elif screen and "doing" in message:
            screen.say(f"comparing: {message['doing']}")
        elif screen:
            screen.progress(message["progress"])
    return result


def tell_doing(text: str) -> None:
    """Announce a baseline's next part."""
    _send("doing", text)


def tell_progress(text: str) -> None:
    _send("progress", text)


def _messages_of(command: Sequence[str], log: Path) -> Iterator[dict[str, Any]]:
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


def _main(baseline: str, options: str, run_file: str, *models: str) -> None:
    function = pkgutil.resolve_name(f"{_SCENARIOS}.{baseline}")
    run = read_run_file(Path(run_file))
    _send("result", function(run, [Path(model) for model in models], **json.loads(options)))


def _send(kind: str, content: object) -> None:
    sys.stdout.write(json.dumps({kind: content}) + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    _main(*sys.argv[1:])
