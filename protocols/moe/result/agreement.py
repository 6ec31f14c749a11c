"""How members come to name one final model. No clock and no I/O.

Once no trainer is left, the first finished one *seals* the model: it gathers and hashes every part.
If it fails, the next one has its turn. The others take that model on these terms:

| This node | The model must |
|---|---|
| has finished its trunk | come from a member that it has not refused, once nobody trains |
| has no final model | be that of most other trainers, who outnumber those that still train |
| has another one | be that of most members, this node included |

The trunk need not be its own, or members that return late would seal a second model.
A single false member can neither end the training of two others, nor replace their final model.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping
from typing import Final, Literal

from murmura.protocols.ids import PeerID
from murmura.protocols.moe.result.messages import FinalName, ResultReport

STALLED_S: Final = 60.0
"""A trainer that makes no step for this long is no longer waited for."""


class Agreement:
    """One node's choice.

    Args:
      steps: the run's length, which bounds how long a member can pretend to advance.
      turn_s: enough to gather the model.
    """

    def __init__(self, me: PeerID, *, steps: int, turn_s: float) -> None:
        self._me = me
        self._steps = steps
        self._turn_s = turn_s
        self._advanced: dict[PeerID, tuple[int, float]] = {}
        """Each trainer's highest step, and when it was first reported."""
        self._ready_s = math.inf
        self.given_up: set[FinalName] = set()
        """Models of which an operator has given up a part, or that their holders fail to describe."""
        self.is_forced = False
        """The operator accepts a model however few members hold it."""

    def decide(
        self,
        now_s: float,
        own: ResultReport,
        members: Mapping[PeerID, ResultReport],
        *,
        can_seal: bool,
        refused: Collection[PeerID] = (),
    ) -> FinalName | Literal["seal"] | None:
        """Return a model to take from its holders, or whether to seal one.

        Args:
          can_seal: every expert has a host, and every member has been asked.
          refused: members whose trunks were found faulty. Only a majority makes their model count.
        """
        training = self._count_training(now_s, {**members, self._me: own})
        voters = sum(r.step is not None or r.final is not None for r in members.values())
        sound = {report.final for peer, report in members.items() if peer not in refused}
        for name, holders in self.held(members).most_common():
            if own.final is not None:
                is_taken = name != own.final and 2 * holders > voters + 1
            else:
                fits = own.is_done and not training and name in sound
                is_taken = fits or self.is_forced or (2 * holders > voters and holders > training)
            if is_taken:
                return name
        if own.final is not None or training or not (own.is_done and can_seal):
            self._ready_s = math.inf
            return None
        self._ready_s = min(self._ready_s, now_s)
        turn = sum(r.is_done and peer < self._me for peer, r in members.items())
        return "seal" if now_s >= self._ready_s + turn * self._turn_s else None

    def held(self, members: Mapping[PeerID, ResultReport]) -> Counter[FinalName]:
        """Count the holders of each model."""
        names = (report.final for report in members.values())
        return Counter(sorted(name for name in names if name and name not in self.given_up))

    def _count_training(self, now_s: float, reports: Mapping[PeerID, ResultReport]) -> int:
        advanced = {}
        for peer, report in reports.items():
            if report.step is not None and not report.is_done and report.final is None:
                step = min(report.step, self._steps)
                before = self._advanced.get(peer, (-1, now_s))
                advanced[peer] = (step, now_s) if step > before[0] else before
        self._advanced = advanced
        return sum(now_s < at_s + STALLED_S for _, at_s in advanced.values())
