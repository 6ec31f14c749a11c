"""Warns when peers would compute different functions despite having equal averaged parameters.

Initial fingerprints are compared between peers, and each peer watches its own for later changes.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.models.fingerprint import Fingerprint, bounded, differences
from murmura.protocols.shown import shown
from murmura.swarm.training.script.identity import RUNNING_STATISTICS
from murmura.swarm.training.script.unshared import UnsharedState

log = logging.getLogger(__name__)

_CHECK_EVERY_STEPS: Final = 50
_NAMES_SHOWN: Final = 6
_MISMATCHES_MAX: Final = 8


class ConsistencyMonitor:
    """Logs each difference once, and keeps the warnings for status reports."""

    def __init__(self, state: UnsharedState) -> None:
        self._state = state
        self._initial = state.fingerprint()
        self.fingerprint = bounded(self._initial)
        """The initial fingerprint as it is sent to peers."""
        self.warnings: list[str] = []
        self._changed: set[str] = set()
        self._mismatches = 0
        self._steps = 0

    def compare(self, peer: PeerID, theirs: Fingerprint) -> None:
        """Report how a peer's model differs from ours. Does not access the model."""
        ours = self.fingerprint
        details = [
            f"{name} ({ours.get(name, 'absent')} here, {theirs.get(name, 'absent')} there)"
            for name in differences(ours, theirs)
        ]
        if details and self._mismatches < _MISMATCHES_MAX:
            self._mismatches += 1
            self._warn(
                f"the model of peer {peer} differs in {_listed(details)}. Averaging does not "
                "remove this difference: build the model the same way on all peers"
            )

    def stepped(self) -> None:
        """Count an optimizer step, and periodically check for changes."""
        self._steps += 1
        if self._steps % _CHECK_EVERY_STEPS == 1:
            self.check()

    def check(self) -> None:
        """Report unshared state that has changed. Call this from the script's thread."""
        current = self._state.fingerprint(skip=self._changed)
        names = [name for name in differences(self._initial, current) if name not in self._changed]
        self._changed.update(names)
        statistics = [name for name in names if name.endswith(RUNNING_STATISTICS)]
        if statistics:
            self._warn(
                f"running statistics are not averaged: {_listed(statistics)}. To share them, "
                "attach with average_statistics=True on all peers"
            )
        if others := [name for name in names if name not in statistics]:
            self._warn(
                f"changed locally but not averaged, so peers' models may differ: {_listed(others)}. "
                "To train a parameter later, give it to the optimizer unfrozen, join the run, and "
                "only then freeze it"
            )

    def _warn(self, message: str) -> None:
        self.warnings.append(message)
        log.warning("%s", message)


def _listed(items: Sequence[str]) -> str:
    rest = len(items) - _NAMES_SHOWN
    return shown(", ".join(items[:_NAMES_SHOWN])) + (f" and {rest} more" if rest > 0 else "")
