"""Locates the p2pd binary. No heavy imports, so a command can start p2pd and then load the rest."""

from __future__ import annotations

import importlib.util
import os
from pathlib import Path

from murmura.node.errors import ConfigError
from murmura.node.machine.host.paths import ENV_P2PD


def find_p2pd() -> Path:
    """Return the operator's binary, or else hivemind's. Raises ConfigError."""
    if not (chosen := os.environ.get(ENV_P2PD)):
        return _in_hivemind()
    path = Path(os.path.expanduser(chosen)).absolute()
    if not (os.path.isfile(path) and os.access(path, os.X_OK)):
        raise ConfigError(
            f"{ENV_P2PD} names no executable file: {path}",
            hint="correct it, or unset it to use hivemind's p2pd",
        )
    return path


def _in_hivemind() -> Path:
    """Importing hivemind would take 3.5 s."""
    spec = importlib.util.find_spec("hivemind")  # a top-level package is located, not run
    for folder in (spec.submodule_search_locations if spec else None) or ():
        path = Path(folder) / "hivemind_cli" / "p2pd"
        if os.access(path, os.X_OK):
            return path
    raise ConfigError(
        "the transport (p2pd) is not installed: it comes with hivemind, which Murmura installs only on Linux and macOS",
        hint="nodes need Linux or macOS, or WSL 2 on Windows; elsewhere, the extra `light` can query remote nodes",
    )
