"""The node that --state-dir, --runtime-dir and --config select."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from murmura.node.machine.control.client import ControlClient, open_control
from murmura.node.machine.host.paths import Paths

if TYPE_CHECKING:
    from murmura.node.machine.host.config import EffectiveSettings


@dataclass(frozen=True, slots=True)
class ChosenNode:
    """The node on this machine that a command addresses. All methods raise NodeError."""

    state_dir: str | None = None
    runtime_dir: str | None = None
    config_file: str | None = None
    run: str | None = None
    """The name of a stored run, in place of the last one."""

    def settings(self, **flags: object) -> EffectiveSettings:
        """Read its settings, with further flags. A flag that is None was not given."""
        from murmura.node.machine.host.config import load

        flags |= {"state_dir": self.state_dir, "runtime_dir": self.runtime_dir}
        given = {key: value for key, value in flags.items() if value is not None}
        settings = load(given, config_file=Path(self.config_file) if self.config_file else None)
        if self.run is None:
            return settings
        from murmura.node.stored.catalogue import find_run

        run_id = find_run(settings.paths, self.run).run_id
        return replace(settings, paths=replace(settings.paths, named_run=run_id))

    def has_run(self, name: str) -> bool:
        from murmura.node.stored.catalogue import is_run_name

        return is_run_name(self.paths(), name)

    def paths(self) -> Paths:
        return self.settings().paths

    def connect(self) -> ControlClient:
        return open_control(self.paths())
