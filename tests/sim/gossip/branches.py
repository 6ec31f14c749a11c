"""Which cores the gossip seeds must walk through, and which of their branches no seed can take.

A branch that is excused has a unit test instead. This module imports no core: a process marks them before they are imported.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.sim.engine.subject import Measured

_GOSSIP: Final = Path(__file__).parents[3] / "protocols" / "gossip"
_SHELL_ONLY: Final = ("__init__", "claims", "messages", "settings")
"""Forms and checks of what is sent and configured; claims are of the data, and no peer's of this core."""

_TEAM_ONLY: Final = ("agreement", "chunks", "roster", "tally", "team", "work")

_TEAM: Final = "only with `one_model`, which team/test_team.py simulates"
_MANY: Final = "needs thousands of peers"
_SHELL: Final = "the shell would answer what was not asked; the simulated one does not"
_TEAM_BRANCHES: Final = (
    "start: if self._resumes_in_team: yes",
    "handle: if self.team is None: no",
    "handle: if self._takes_part: yes",
    "handle: if self._takes_part: no",
    "_handle: case FinalFetched() | FinalFailed(): yes",
    "handle: if self._is_halted and self.team.has_finished_without_us(event.now_s): yes",
    "handle: if self._is_halted and self.team.has_finished_without_us(event.now_s): no",
    "_started: if self.team and self.finished: yes",
    "_started: if self.team: yes",
    "_job_done: case FinalStored(): yes",
    "_job_done: case ModelProposed(_, sequence): yes",
    "_job_done: if self.team is None or self._takes_models: no",
    "_next_job: if self.team and (not self.divergence.halted): yes",
    "_final_job: if self.team is None or not self.finished or self.divergence.halted: no",
    "_received: if self.team and isinstance(message, MemberProgress): yes",
    "_follow: if team.is_over and (not self.finished) and team.takes_models: yes",
    "_follow: if team.is_over and (not self.finished) and team.takes_models: no",
    "_follow: if not self.divergence.halted: yes",
    "_follow: if not self.divergence.halted: no",
    "_next_job: if self.team.catch_up(now_s): yes",
    "_next_job: if self.team.catch_up(now_s): no",
    "_final_job: if self.team.takes_models and self.team.gathers(now_s): yes",
    "_final_job: if self.team.takes_models and self.team.gathers(now_s): no",
    "_final_job: for part in range(self._parts): yes",
    "_final_job: for part in range(self._parts): no",
    "_final_job: if self.team.takes_models and self._inbox.count(part) and (part not in self._closed): yes",
    "_final_job: if self.team.takes_models and self._inbox.count(part) and (part not in self._closed): no",
)
_EXCUSED: Final = {
    **{f"gossip.Gossip.{name}": _TEAM for name in _TEAM_BRANCHES},
    "gossip.Gossip._count_batch: if not self.divergence.halted: no": "simulated divergence is too rare to halt a peer; team/test_team.py forces it",
    "gossip.Gossip._job_done: if type(event) is not self._awaited: yes": _SHELL,
    "pushes.Pushes.answered: if ended is None: yes": _SHELL,
    "pushes.Pushes.failed: if ended is None: yes": _SHELL,
    "pushes.Pushes._end: if ended is None: yes": _SHELL,
    "gossip.Gossip._drain: if self._leave_by_s is not None: yes": "a simulated peer is told to leave once",
    "gossip.Gossip._started: if self._trained < self._trained_min or needs_model: yes":
        "simulated peers have data; tests/node/test_late_member.py has one without",
    "gossip.Gossip._leave: if self._left: yes": "a guard: whoever has left takes no event that comes here",
    "joining.Joiner.fetched: if self.done or self._fetching != event.peer: yes":
        "it waits for one fetch at a time, and a call that has failed brings nothing any more",
    "topology.Topology.neighbours: if len(peers) > PEERS_MAX: yes": _MANY,
    "topology.Topology._order: if len(known) > 2 * PEERS_MAX: yes": _MANY,
}  # fmt: skip
"""Name of a branch -> why no seed can take it."""

MEASURED: Final = Measured(
    {
        f"murmura.protocols.gossip.{path.stem}": path
        for path in sorted(_GOSSIP.glob("*.py"))
        if path.stem not in (*_SHELL_ONLY, *_TEAM_ONLY)
    },
    _EXCUSED,
)
