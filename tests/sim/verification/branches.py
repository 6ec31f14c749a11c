"""Which cores the seeds of verified rounds must walk through, and which of their branches no seed can take.

A branch that is excused has a unit test instead. This module imports no core: a process marks them before they are imported.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.sim.engine.subject import Measured

_VERIFICATION: Final = Path(__file__).parents[3] / "protocols" / "verification"

_SHELL: Final = "the shell would say what did not happen; the simulated one does not"
_EXCUSED: Final = {
    "audit.Audit._receive: if len(self._early) > EARLY_MAX: yes": "needs more peers than a run has",
    "audit.Audit._agreed: if name in self._places: yes": _SHELL,
    "audit.Audit._checked: if check is None or (check.place, check.member) != (event.place, event.member): yes": _SHELL,
}  # fmt: skip
"""Name of a branch -> why no seed can take it."""

MEASURED: Final = Measured(
    {
        f"murmura.protocols.verification.{name}": _VERIFICATION / f"{name}.py"
        for name in ("audit", "selection")
    },
    _EXCUSED,
)
