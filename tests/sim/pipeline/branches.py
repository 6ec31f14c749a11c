"""Which cores the pipeline's seeds must walk through, and which of their branches no seed can take.

A branch that is excused has a unit test instead. This module imports no core: a process marks them before they are imported.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from tests.sim.engine.subject import Measured

_CORES: Final = Path(__file__).parents[3] / "protocols" / "pipeline"
_FOLDERS: Final = ("", "steps", "members", "routing", "consensus", "recovery")
"""Copies and audits have their own simulators."""
_SHELL_ONLY: Final = (
    "__init__",
    "calls",
    "grants",
    "progress",
    "rejections",
    "screening",
    "settings",
)
"""Modules used by the shells alone: the wire form of calls, signatures, checks of tensors, the table of the run file."""
_FROM_DISK: Final = ("former_members", "resume_quorum", "lost_majority", "restart", "merge")
"""How a run goes on that has lost its members: `tests.sim.restart` walks through these."""
_RATED: Final = "machines have ratings only in the seeds of test_unequal_machines"

_TOO_MANY: Final = "needs thousands of peers; a unit test has a smaller limit"
_MANY: Final = "only from 128 members on, as in tests.sim.scale; a unit test has a smaller limit"
_LYING_LEADER: Final = (
    "an honest leader asks all members first, see checkers/all_prepared; the rest is a unit test"
)
_ONE_TERM: Final = "the run goes on from no disk here: see tests.sim.restart"
_LARGE: Final = "progress is reported only in the seeds of test_large_stages"
_REJECTING: Final = (
    "gradients are rejected, and peers relayed, only in the seeds of test_rejections"
)
_SPARES: Final = "runs have spares only in the seeds and the unit tests of test_spares"
_EXCUSED: Final = {
    "membership.Membership._matched: if is_first and settings.speeds: yes": _RATED,
    "membership.Membership._ratings_in: if not (self.settings.speeds or self.settings.hosts_wanted): no": _RATED,
    "membership.Membership.take_report: if not member.is_spare: no": _SPARES,
    "membership.Membership.is_replaceable: if member is not None and member.is_spare: yes": _SPARES,
    "membership.Membership.to_move: if self._awaits_recut_hosts and now_s < self._reserved_until_s: yes": _SPARES,
    "membership.Membership._to_move_after_step: if self.plan and (not gone) and (moves := self._staffing.moves_towards(self.plan)): yes": _SPARES,
    "membership.Membership.after_changes: if self._awaits_recut_hosts and (not join.insists): yes": _SPARES,
    "placement.Staffing.put: if stage == SPARE: yes": _SPARES,
    "placement.Staffing._find: if member.is_spare: yes": _SPARES,
    "placement.Staffing.stage_for: if not self._hosts_wanted or join.insists: no": _SPARES,
    "placement.Staffing.stage_for: if has_preference and (self._is_short(stage) or not has_state): yes": _SPARES,
    "placement.Staffing.stage_for: if has_preference and (self._is_short(stage) or not has_state): no": _SPARES,
    "placement.Staffing.moves_towards: for (stage, peers) in enumerate(plan.hosts): yes": _SPARES,
    "placement.Staffing.moves_towards: for (stage, peers) in enumerate(plan.hosts): no": _SPARES,
    "placement.Staffing.moves_towards: if not any((status.synced for status in present.values())): yes": _SPARES,
    "placement.Staffing.moves_towards: if not any((status.synced for status in present.values())): no": _SPARES,
    "placement.Staffing.moves_towards: if peers and all((peer in present and present[peer].synced for peer in peers)): yes": _SPARES,
    "placement.Staffing.moves_towards: if peers and all((peer in present and present[peer].synced for peer in peers)): no": _SPARES,
    "placement.Staffing._surplus: if (spares := [status for status in self._idle() if status.can_host(target)]): yes": _SPARES,
    "leader.Leader._take_report: if member.is_spare: yes": _SPARES,
    "leader.Leader._review: if not self.held: no": "no recut holds these runs; there is a unit test",
    "member.Ledger._open_tally: if member.is_spare: yes": _SPARES,
    "leader.Leader._leaves_work_to_hosts: if not member.is_spare: no": _SPARES,
    "membership.Membership.accuse: for peer in sorted(recent.keys() & peers): yes": _REJECTING,
    "reducers.Reducers.accused: for stage in {m.stage for m in self._view.members if is_rejection(hashes.get(m.peer, b''))}: yes": _REJECTING,
    "reducing.Reducing.finished: if not is_rejection(event.gradient_hash): no": _REJECTING,
    "failure_detector.FailureDetector.heard: if self.is_relayed(peer): yes": _REJECTING,
    "stalls.StallClock.upholds: if trainer in self._upheld or now_s - self._advanced_s <= self.limit_s: no":
        "lies end sooner here; tests/swarm/pipeline/checks/test_faulty_replicas.py has one that lasts",
    "leader.Leader.progressed: if peer not in self._view or report.index != self._record.index: yes": _LARGE,
    "leader.Leader.progressed: if peer not in self._view or report.index != self._record.index: no": _LARGE,
    "leader.Leader.progressed: if self.phase is Phase.REDUCING: yes": _LARGE,
    "leader.Leader.progressed: if self.phase is Phase.REDUCING: no": _LARGE,
    "leases.Leases.extend: for microbatch in ids_of(ids & self._held_by_any): yes": _LARGE,
    "leases.Leases.extend: for microbatch in ids_of(ids & self._held_by_any): no": _LARGE,
    "member.Ledger.handle: case StageGivenUp(): yes": "these runs keep no copies; a unit test does",
    "member.Ledger.handle: case Progressed(): yes": _LARGE,
    "member.Ledger.handle: if self.lead is not None: yes": _LARGE,
    "member.Ledger.handle: if self.lead is not None: no": _LARGE,
    "reducers.Reducers.advanced: if byte_count > before and peer not in self.done: yes": _LARGE,
    "reducers.Reducers.advanced: if byte_count > before and peer not in self.done: no": _LARGE,
    "membership.Membership.after_changes: if len(members) < MEMBERS_MAX: no": _TOO_MANY,
    "leases.Leases.renew: if trainer not in self._held and len(self._held) >= TRAINERS_MAX: yes": _TOO_MANY,
    "backoff.Backoff.let_in: if len(self._let_in) > _PEERS_MAX: yes": _TOO_MANY,
    "failure_detector.FailureDetector.heard: if len(self._heard_s) > PEERS_MAX: yes": _TOO_MANY,
    "leader.Leader._review: if self._hold_back(now_s, urgent=True): yes": _MANY,
    "leader.Leader._review: if self._hold_back(now_s, urgent=bool(gone)): yes": _MANY,
    "leader.Leader._changes_due_s: if self.phase is not Phase.ASSIGNING or self._changed_at_s == -math.inf: no": _MANY,
    "wiring.Wiring.update: if missing < len(everybody): yes": "only with more replicas of a stage than runs of many seeds have; there is a unit test",
    "leader.Leader._conclude: if not self._members.coverage.complete: yes":
        "somebody who seemed gone must claim more just before the last one has reduced: none of 2,000 seeds does; there is a unit test",
    "trainer.Trainer._hop_failed: if event.code == 'diverged': yes": "gradients are sets here; there is a unit test",
    "tally.Tally.settle: if not 0 <= microbatch < self.microbatches: yes":
        "no lease has a microbatch that its step has not; there is a unit test",
    "member.Ledger._learn: if self.me in record.view: yes": _LYING_LEADER,
    "member.Ledger.__init__: if begins_with is not None: yes": _ONE_TERM,
    "member.Ledger.lacks_majority: if self.member is None: yes": _ONE_TERM,
    "member.Ledger.lacks_majority: if self.member is None: no": _ONE_TERM,
    "member.Ledger.lacks_majority: if self.lead is not None: yes": _ONE_TERM,
    "member.Ledger.lacks_majority: if self.lead is not None: no": _ONE_TERM,
    "succession.successor_verdict: if (record.epoch, record.forks, record.began) != (ours.epoch, ours.forks, ours.began): yes": _ONE_TERM,
    "view.is_of_history: for fork in reversed(newest.forks): yes": _ONE_TERM,
    "view.is_of_history: for fork in reversed(newest.forks): no": _ONE_TERM,
    "view.is_of_history: if term >= fork.epoch: yes": _ONE_TERM,
    "view.is_of_history: if term >= fork.epoch: no": _ONE_TERM,
    "view.is_of_history: if term > fork.after or step > fork.step: yes": _ONE_TERM,
    "view.is_of_history: if term > fork.after or step > fork.step: no": _ONE_TERM,
    "view.is_overtaken: if len(newest.began) == BEGAN_MAX and term < newest.began[0].epoch: yes": _ONE_TERM,
    "view.is_overtaken: if len(newest.began) == BEGAN_MAX and term < newest.began[0].epoch: no": _ONE_TERM,
    "view._forks_problem: if terms != sorted(set(terms)): yes": _ONE_TERM,
    "view._forks_problem: if any((fork.after >= fork.epoch for fork in record.forks)): yes": _ONE_TERM,
    "view._forks_problem: if history_of(record.epoch) != history_of(newest) or record.epoch < newest: yes": _ONE_TERM,
}  # fmt: skip
"""Name of a branch -> why no seed can take it."""

MEASURED: Final = Measured(
    {
        ".".join(filter(None, ("murmura.protocols.pipeline", folder, path.stem))): path
        for folder in _FOLDERS
        for path in sorted((_CORES / folder).glob("*.py"))
        if path.stem not in (*_SHELL_ONLY, *_FROM_DISK, "matching")  # see _RATED
    },
    _EXCUSED,
)
