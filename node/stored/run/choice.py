"""Which run the settings select, and why."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from murmura.node.machine.host.config import EffectiveSettings, Setting
from murmura.node.stored.run.last_run import NAMED
from murmura.protocols.ids import RunID
from murmura.protocols.run import RunSpec
from murmura.protocols.shown import shown

TEAM: Final = "team"
"""The origin of the settings that select a team's later run."""


@dataclass(frozen=True, slots=True)
class Choice:
    run_id: RunID
    spec: RunSpec | None
    """None until a peer has sent it."""
    setting: Setting
    """`run` or `join`, whichever selects it."""

    @classmethod
    def of(cls, effective: EffectiveSettings, run_id: RunID, spec: RunSpec | None) -> Choice:
        run = effective.setting("run")
        join = effective.setting("join")
        is_by_file = not join.value or (run.value and run.is_typed)
        return cls(run_id, spec, run if is_by_file else join)

    @property
    def title(self) -> str:
        short = self.run_id.short
        return f"{shown(self.spec.name)} ({short})" if self.spec else short

    @property
    def follows_team(self) -> bool:
        return self.setting.origin == TEAM

    @property
    def reason(self) -> str:
        if self.setting.origin == NAMED:
            return "it was selected by its name"
        if self.follows_team:
            return "this node has moved to it with its team"
        if not (self.setting.is_typed or self.setting.is_configured):
            return "it is this node's last run"
        if self.setting.key == "join":
            return f"{self.setting.source} has its invite"
        return f"{self.setting.source} selects it"
