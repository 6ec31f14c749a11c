"""The settings of a new run that the user has chosen instead of the defaults."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Overrides:
    """Zero leaves the choice to `murmura new`."""

    lr: float = 0.0
    batch: int = 0
    members: int = 0
    """Training waits for this many nodes."""

    def members_key(self) -> str:
        """Return the line for a `[collective]` table, if one is needed."""
        return (
            f"peers_to_start = {self.members}    # training waits for them\n"
            if self.members
            else ""
        )


NO_OVERRIDES: Final = Overrides()
