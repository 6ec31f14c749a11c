"""Which core the seeds must walk through, and which of its branches no seed can take.

A branch that is excused has a unit test instead (tests/protocols/pipeline/recovery/test_restart.py).
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.sim.engine.subject import Measured

_CORES: Final = Path(__file__).parents[3] / "protocols" / "pipeline" / "recovery"
_MALFORMED: Final = "nobody sends what is malformed here"
_ONE_RECORD: Final = "members propose what they can begin with, and nobody lies"
_EXCUSED: Final = {
    "former_members.Circle.learned: if len(self.others) < 2 * FORMER_MEMBERS_MAX: no": "needs thousands of peers",
    "former_members.Circle.meet: if len(self.introduced) < FORMER_MEMBERS_MAX: no": "needs thousands of peers",
    "restart.Restart._back: if self._is_impossible(back.newest): yes": _MALFORMED,
    "restart.Restart._decided: if self._is_impossible(record): yes": _MALFORMED,
    "restart.Restart._asked: if ballot.peer != peer or ballot.round > ROUND_MAX: yes": _MALFORMED,
    "restart.Restart._asked: if self._why_not(asked.record) is not None: yes": _ONE_RECORD,
    "restart.Restart._why_not: if (record.epoch, record.forks) != (newest.epoch + 1, newest.forks): yes": _ONE_RECORD,
    "restart.Restart._why_not: if record.commits_step or not record.members: yes": _ONE_RECORD,
    "restart.Restart._propose: if self._why_not(record) is not None: yes": _ONE_RECORD,
    "restart.Restart._tick: if now_s < self._next_beat_s: yes": "the simulated clock wakes a core when it wished to be woken",
    "restart.Restart._counts: if offer.step > self._settings.steps or offer.stage >= self._settings.stages: yes": _MALFORMED,
    "restart.Restart._plan: if plan is not None and self._may_lack_stages(by_step): yes": "only with copies, as in tests.sim.copies",
    "restart.Restart._has_only_initial: if set(offered) != {(0, first_step, INITIAL)}: no": "no simulated disk offers the initial state",
    "restart.Restart._ends: if self._is_impossible(record): yes": _MALFORMED,
    "merge.Merge.told: if _is_stranded(ours, theirs) and self._may_replace(peer): yes": "no simulated run allows a failover",
    "merge.Merge.told: if shape_problem(theirs, stages=self._stages) is not None or peer not in theirs.view: yes": _MALFORMED,
}  # fmt: skip
"""Name of a branch -> why no seed can take it."""

MEASURED: Final = Measured(
    {
        "murmura.protocols.pipeline.recovery.former_members": _CORES / "former_members.py",
        "murmura.protocols.pipeline.recovery.resume_quorum": _CORES / "resume_quorum.py",
        "murmura.protocols.pipeline.recovery.restart": _CORES / "restart.py",
        "murmura.protocols.pipeline.recovery.merge": _CORES / "merge.py",
    },
    _EXCUSED,
)
