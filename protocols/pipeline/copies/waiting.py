"""Decides how long a run waits for the missing host of a stage, before it returns to a copy.

It waits as long as redoing the steps since the copy would take. That costs at most twice as much as
the best choice in hindsight (the ski rental problem). The return itself is an ordinary rollback.
Without a complete copy, all training would be lost, so it waits for the host or for an operator.

After a failed audit there is nothing to wait for, except the eviction of the faulty host.
"""

from __future__ import annotations

from murmura.protocols.pipeline.copies.holdings import Holdings
from murmura.protocols.pipeline.recovery.lost_majority import LOST_SILENCES


class Waiting:
    def __init__(self) -> None:
        self.remaining_s: float | None = None
        """None unless the run needs a host's return, or else a rollback."""
        self.step = 0
        """The step to which it would return: the first one, until a round is complete."""
        self.is_replaced = False
        """Every stage has a member that is ready to resume from that step."""
        self.needs_operator = False
        """Time alone does not end the wait."""
        self._since_s: float | None = None

    @property
    def is_over(self) -> bool:
        return self.remaining_s == 0 and self.is_replaced and not self.needs_operator

    def look(self, now_s: float, holdings: Holdings) -> None:
        settings = holdings.settings
        situation = holdings.situation
        if situation.step_max is None and all(holdings.current(stage) for stage in holdings.lost):
            self.remaining_s = self._since_s = None
            return
        if self._since_s is None:
            self._since_s = now_s
        self.step = holdings.available.step if holdings.available else settings.first_step
        self.is_replaced = all(self._is_ready(holdings, s) for s in range(settings.stages))
        redo_s = (situation.record.step - self.step) * (situation.step_s or settings.reduce_s)
        patience_s = max(redo_s, LOST_SILENCES * settings.silence_s)
        self.needs_operator = situation.awaits_holder and holdings.available is None
        if situation.audits is not None and situation.step_max is not None:
            self.is_replaced = situation.audits.suspended.isdisjoint(situation.record.view)
            self.needs_operator = holdings.available is None and situation.step_max > self.step
            is_busy = any(inventory.busy for inventory in holdings.inventories.values())
            patience_s = patience_s if is_busy else settings.silence_s
        if any(inventory.forced for inventory in holdings.inventories.values()):
            patience_s = 0.0
            self.needs_operator = False
        self.remaining_s = max(0.0, self._since_s + patience_s - now_s)

    def _is_ready(self, holdings: Holdings, stage: int) -> bool:
        ready = {p for p, i in holdings.inventories.items() if i.built == stage and not i.leaving}
        if holdings.available is not None:
            ready &= {p for c in holdings.states(stage, self.step) for p in holdings.holders[c]}
        return not ready.isdisjoint(holdings.hosts(stage))
