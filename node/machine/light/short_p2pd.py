"""A temporary p2pd for a few queries: an ephemeral identity, no listening port and no discovery.

Standard library only, so that the caller can load its other imports during p2pd's 0.5 s startup.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from pathlib import Path
from typing import Final

from murmura.node.errors import NodeError, file_error
from murmura.node.machine.host.paths import temporary_root

ORPHAN_S: Final = 30
"""p2pd exits when its last persistent connection closes, or after this long without one."""
_NAME_BYTES: Final = len("/murmura-12345678/p2pd.sock")
_STOP_S: Final = 2.0


class ShortP2pd:
    """Starts on construction and runs until `stop`. `control_path` appears shortly after the start."""

    def __init__(self, program: Path) -> None:
        """Raises NodeError when there is no room for its socket, or it cannot be started."""
        try:
            self._folder = tempfile.TemporaryDirectory(
                prefix="murmura-", dir=temporary_root(_NAME_BYTES), ignore_cleanup_errors=True
            )
        except OSError as error:
            raise file_error(error, "cannot create a temporary directory") from error
        folder = Path(self._folder.name)
        self.control_path = folder / "p2pd.sock"
        self._log = folder / "log"
        try:
            with self._log.open("wb") as log:
                self._child = subprocess.Popen(
                    [program, *self._arguments()],
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    env=os.environ | {"GOLOG_LOG_LEVEL": "fatal"},  # log only why it exits
                    process_group=0,  # Ctrl-C goes to the caller only
                )
        except OSError as error:
            self._folder.cleanup()
            raise file_error(error, "p2pd could not be started") from error

    def _arguments(self) -> list[str]:
        return [
            f"-listen=/unix{self.control_path}",
            f"-idleTimeout={ORPHAN_S}s",
            "-noListenAddrs",
            "-tls=false",
            "-relay=false",
            "-relayService=false",
        ]

    def check_running(self) -> None:
        """Raise NodeError with p2pd's last output if it has exited."""
        code = self._child.poll()
        if code is not None:
            said = self._log.read_text("utf-8", "replace").split("\n")
            raise NodeError(f"p2pd ended with code {code}: {' '.join(said[-5:]).strip()}")

    def wait(self, seconds: float) -> int:
        """Wait until it ends by itself, and return its exit code. Raises subprocess.TimeoutExpired."""
        return self._child.wait(seconds)

    def stop(self) -> None:
        """Stop p2pd and remove its files."""
        self._child.terminate()
        try:
            self._child.wait(_STOP_S)
        except subprocess.TimeoutExpired:
            self._child.kill()
            self._child.wait()
        self._folder.cleanup()
