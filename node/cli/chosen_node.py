"""The node that --state-dir, --runtime-dir and --config select."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.node.control.client import ControlClient, open_control
from murmura.node.host.paths import Paths

if TYPE_CHECKING:
    from murmura.node.host.config import Effective


@dataclass(frozen=True, slots=True)
class ChosenNode:
    """The node on this machine that a command addresses. All methods raise NodeError."""

    state_dir: str | None = None
    runtime_dir: str | None = None
    config_file: str | None = None

    def settings(self, **flags: object) -> Effective:
        """Read its settings, with further flags. A flag that is None was not given."""
        from murmura.node.host.config import load

        flags |= {"state_dir": self.state_dir, "runtime_dir": self.runtime_dir}
        given = {key: value for key, value in flags.items() if value is not None}
        return load(given, config_file=Path(self.config_file) if self.config_file else None)

    def paths(self) -> Paths:
        return self.settings().paths

    def connect(self) -> ControlClient:
        return open_control(self.paths())
