"""On which members a node that leaves for good may rely. No clock and no I/O.

A node reports that it is leaving before it asks the others, and relies on none that reports the same.
Of two that leave at once, at least one therefore sees that it cannot count on the other.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.member.lifecycle import LifecycleState
from murmura.protocols.run import RunSpec
from murmura.protocols.run.public import PublicStatus

LEAVING: Final = "leaving"
"""The public state of a node during `murmura leave`."""
STALLED_S: Final = 20.0
CATCH_UP_S: Final = 300.0
"""The longest wait for members that train towards our step. A download may take any time."""
_LAG_MAX: Final = 32


def stays(status: PublicStatus) -> bool:
    return status.state not in (LEAVING, LifecycleState.DRAINING)


def model_holders(
    run: RunSpec, step: int, members: Mapping[PeerID, PublicStatus], *, allows_lag: bool
) -> list[PeerID]:
    """Return the members whose model is as far as ours.

    Args:
      allows_lag: where peers count their own steps and average, one is always slightly ahead.
    """
    if allows_lag and not run.shares_steps and step < run.training.steps:
        step -= min(_LAG_MAX, (step - run.first_step) // 4)
    return [peer for peer, its in members.items() if its.in_run and (its.step or 0) >= step]


class Patience:
    """Lasts while members download from this node, load a model or catch up."""

    def __init__(self, now_s: float) -> None:
        self._began_s = self._advanced_s = now_s
        self._step = 0
        self._sent_bytes = 0

    def has_run_out(
        self, now_s: float, members: Mapping[PeerID, PublicStatus], sent_bytes: int
    ) -> bool:
        step = max((its.step or 0 for its in members.values() if its.in_run), default=0)
        is_loading = any(its.state == LifecycleState.SYNCING for its in members.values())
        catches_up = (is_loading or step > self._step) and now_s < self._began_s + CATCH_UP_S
        if catches_up or sent_bytes > self._sent_bytes:
            self._advanced_s = now_s
        self._step = max(self._step, step)
        self._sent_bytes = sent_bytes
        return not members or now_s >= self._advanced_s + STALLED_S
