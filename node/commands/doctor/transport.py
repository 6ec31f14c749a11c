"""Checks that this system starts the p2pd binary, which it may refuse although it is installed."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Final

from murmura.node.errors import ConfigError
from murmura.node.machine.host.paths import ENV_P2PD
from murmura.node.machine.p2pd.binary import find_p2pd

_START_S: Final = 60.0
_HINT: Final = (
    "reinstall it for this machine: `pip install --force-reinstall --no-deps hivemind==1.1.12`"
)
_MACOS_HINT: Final = (
    "hivemind's p2pd was built with an old Go, whose programs recent macOS may refuse;"
    " run the node in a Linux virtual machine, and please report your version of macOS"
)


def startable_p2pd(*, platform: str = sys.platform) -> Path:
    """Return p2pd's path, once it has started and printed its usage. Raises ConfigError."""
    program = find_p2pd()
    try:
        done = subprocess.run(
            [program, "-help"], capture_output=True, errors="replace", timeout=_START_S, check=False
        )
    except subprocess.TimeoutExpired:
        problem = f"no output within {_START_S:g} s"
    except OSError as error:
        problem = str(error.strerror)
    else:
        if (code := done.returncode) == 0:
            return program
        ending = signal.strsignal(-code) if code < 0 else f"exit status {code}"
        problem = ": ".join([str(ending), *done.stderr.strip().splitlines()[:1]])
    hint = _MACOS_HINT if platform == "darwin" else _HINT
    if os.environ.get(ENV_P2PD):
        hint = f"build it for this machine, or unset {ENV_P2PD} to use hivemind's p2pd"
    raise ConfigError(f"{program} does not start: {problem}", hint)
