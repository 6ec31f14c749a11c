"""The leader chooses the step that all stages copy next, as soon as the last round has spread.

It announces an ordinary round ahead. It names one that is to be audited only when the calls that use
its state are answered, because a host could otherwise behave in just that step.
"""

from __future__ import annotations

import math
import random
from typing import Final

from murmura.protocols.pipeline.copies.holdings import Holdings

INTERVAL_S: Final = 30.0
_WRITE_BYTES_PER_S: Final = 2.5e6
"""On a fast link, this limits the wear of the disk."""
_NOTICE_S: Final = 1.0
"""The time that members get to hear of a round."""
_STEP_S_MIN: Final = 0.01
"""A step's duration may come from another member's certificate."""
AUDIT_MICROBATCHES: Final = 64
AUDIT_ROUNDS: Final = 3
"""An audit is due after either. It costs each host's auditor about one microbatch."""


class Rounds:
    def __init__(self, rng: random.Random | None = None) -> None:
        self.next_step = 0
        self.audited_step: int | None = None
        """That of the last round that was named for an audit."""
        self.wants_audit = False
        """As the leader, this member would name the present state."""
        self._rng = rng or random.Random(0)
        self._unaudited = 0
        """The rounds since then."""
        self._jitter = 1.0
        self._began_s = -math.inf
        self._busy_s = -math.inf
        """When this member last worked on the round."""

    def look(self, now_s: float, holdings: Holdings) -> None:
        situation = holdings.situation
        if situation.leader != holdings.me and situation.leader in holdings.inventories:
            self.next_step = holdings.inventories[situation.leader].next_step
        if holdings.inventories[holdings.me].busy:
            self._busy_s = now_s
        has_ended = situation.record.step >= self.next_step and self._has_ended(now_s, holdings)
        self.wants_audit = self._is_audit_due(holdings, has_ended=has_ended)
        if situation.record.step < self.next_step:
            self._began_s = now_s
        elif situation.leader == holdings.me and has_ended and not self.wants_audit:
            ahead = math.ceil(_NOTICE_S / max(situation.step_s or _NOTICE_S, _STEP_S_MIN))
            self.next_step = min(situation.record.step + ahead, holdings.settings.steps)
            self._unaudited += 1
            self._began_s = now_s

    def name(self, now_s: float, step: int) -> None:
        """Make the present state a round, for an audit."""
        if step != self.next_step:
            self._began_s = now_s
        self.next_step = self.audited_step = step
        self._unaudited = 0
        self._jitter = self._rng.uniform(0.5, 1.5)

    def _is_audit_due(self, holdings: Holdings, *, has_ended: bool) -> bool:
        """The first round of a term is audited, and so is the run's last step."""
        settings = holdings.settings
        needs = holdings.situation.audits
        step = holdings.situation.record.step
        if needs is None or step == settings.first_step:
            return False
        if step + 1 == settings.steps:
            return True
        if not (needs.is_ready and self.next_step):
            return False
        if self.audited_step is None:
            return has_ended or step == self.next_step
        trained = (step - self.audited_step) * settings.microbatches
        is_due = trained >= AUDIT_MICROBATCHES or self._unaudited + 1 >= AUDIT_ROUNDS
        return needs.is_urgent or (is_due and has_ended)

    def _has_ended(self, now_s: float, holdings: Holdings) -> bool:
        if not self.next_step:
            return True
        written = sum(c.byte_count for c in holdings.own if c.round == holdings.complete)
        interval_s = max(self._jitter * INTERVAL_S, written / _WRITE_BYTES_PER_S)
        if any(inventory.busy for inventory in holdings.awaited):
            # A slow member must not make everyone's copies old.
            interval_s = 4 * max(interval_s, self._busy_s - self._began_s)
        return now_s >= self._began_s + interval_s
