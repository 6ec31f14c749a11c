"""Where the p2pd program is. Imports nothing heavy, so that a command can start it first and load the rest meanwhile."""

from __future__ import annotations

import importlib.util
import os
from pathlib import Path

from murmura.node.errors import ConfigError


def find_p2pd() -> Path:
    """Find the binary inside the hivemind wheel, without importing hivemind (3.5 s). Raises ConfigError."""
    spec = importlib.util.find_spec("hivemind")  # a top-level package is located, not run
    for folder in (spec.submodule_search_locations if spec else None) or ():
        path = Path(folder) / "hivemind_cli" / "p2pd"
        if os.access(path, os.X_OK):
            return path
    raise ConfigError(
        "the transport (p2pd) is not installed: hivemind's wheels hold it for Linux on x86-64 and aarch64 only",
        hint="install murmura there; elsewhere, with its extra `light`, it can ask nodes how they are",
    )
