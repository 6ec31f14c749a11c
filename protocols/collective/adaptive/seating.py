"""Lend the slowest member's seat to a faster peer from the reserve, as long as it proves its speed.

| Loan | Lasts until |
|---|---|
| vacant | the invited peer is in the plan. If it does not come, the lender is invited back |
| unproven | its holder passes a speed test (`speed_tests`), and delivers more than the lender did |
| proven | either ceases to be true. A loan that stays unproven is recalled |

Lending, testing and recalling need the votes of a majority. A vote is a hash in `WorkReport.confirmed`, so the
group agrees on it with the mean. It changes no plan: earlier releases see a member leave and a peer
join. Few loans are unproven at a time, and each failure delays the next one for longer.
"""

from __future__ import annotations

import hashlib
import itertools
import statistics
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias, get_args

from murmura.protocols.collective.adaptive.assignment import Assignment
from murmura.protocols.collective.adaptive.deliveries import Deliveries
from murmura.protocols.collective.adaptive.offers import Offers
from murmura.protocols.collective.adaptive.roster import Roster
from murmura.protocols.collective.events import AskSpeed, SpeedTested
from murmura.protocols.collective.plan import Plan, WorkReport, member_name
from murmura.protocols.collective.progress import CHECK_S
from murmura.protocols.collective.speed_tests import SpeedTest, speed_test
from murmura.protocols.collective.state import PeerState

Motion: TypeAlias = Literal["recall", "lend", "doubt"]
"""A doubt makes an unproven loan known to the members that have joined since it was made."""

CLAIMED_GAIN: Final = 1.5
_TESTED_GAIN: Final = 1.25
_DELIVERED_GAIN: Final = 1.1
"""How much faster than the lender a peer must be by its claim, in a test, and in its rounds."""
UNPROVEN_MAX: Final = 2
"""Only one in a group of fewer than 8."""
_MEMBERS_MIN: Final = 3
"""In a pair, no majority could recall a loan."""
PROOF_ROUNDS: Final = 8
_TEST_EVERY: Final = 3
"""In rounds, while a holder has not passed. Those between show what members deliver."""
_TEST: Final = b"testthem"
"""The vote for a speed test."""
_VACANT_ROUNDS: Final = 6
_VACANT_S: Final = 2 * CHECK_S
"""An invitation lapses after both of these. Rounds grow longer during a download."""
_ROUNDS_LEFT_MIN: Final = 8
"""With fewer, a new member would not make up for the vacancy."""
_PAUSE_ROUNDS: Final = (4, 16, 64, 256, 1024)
"""After a failed loan, and after each further one."""


def vote_for(motion: Motion, leaving: bytes, invited: bytes) -> bytes:
    """Return a vote, which has the form of a member's name."""
    return hashlib.blake2b(motion.encode() + leaving + invited, digest_size=len(leaving)).digest()


@dataclass(eq=False, slots=True)
class _Loan:
    lender: bytes
    rate: float
    """What the holder must exceed, in samples per second. If unknown, the slowest member's."""
    holder: bytes = b""
    """It has the seat or is invited to it. After a failure, this is the lender."""
    lapses: tuple[int, float] | None = None
    """The round and the time at which the invitation ends; None while the seat is taken."""
    result: Literal["passed", "late", "wrong"] = "late"
    """Of the holder's latest test. A wrong answer is final, or repeated guesses would pass."""
    doubts: int = 0
    """Rounds without proof, less the later ones with it."""
    was_absent: bool = False
    """The holder has missed a round since it was last proven."""


class Seating:
    """One member's record of the loans that were made in its rounds."""

    def __init__(self, state: PeerState, assignment: Assignment, roster: Roster) -> None:
        self._state = state
        self._assignment = assignment
        self._roster = roster
        self.offers = Offers()
        self._loans: list[_Loan] = []
        self._seated: set[bytes] = set()
        self._deliveries = Deliveries()
        self.test: SpeedTest | None = None
        """The test of the current round."""
        self._tests: list[AskSpeed] = []
        self._next_test = 0
        self._failures = 0
        self._paused_until = 0

    @property
    def delay_s(self) -> float:
        """How much longer a round waits for a test, or for the work of members that are called early.

        A new member does that if it is faster than the plan assumes.
        """
        if not (self._state.spec.spot_checks and self._roster.is_crowded):
            return 0.0
        shares = self._assignment.plan.shares
        if not (self.test or self._assignment.is_outside or any(not s.age for s in shares)):
            return 0.0
        rounds_s = [share.target * share.sample_s for share in shares]
        return 2 * statistics.median_high(rounds_s or [0.0])

    @property
    def _reserve(self) -> set[bytes]:
        return set(map(member_name, self._roster.everybody)) - self._roster.seats

    # --- this member's votes ---

    def votes(self) -> tuple[bytes, ...]:
        if not self._is_open:
            return ()
        unproven = [loan for loan in self._loans if not (loan.lapses or self._is_proven(loan))]
        votes = list(self._nomination())
        for loan in unproven[-UNPROVEN_MAX:]:
            lender = loan.lender if loan.lender in self._reserve else b""
            votes.append(vote_for("doubt", loan.holder, lender))
            if loan.doubts >= PROOF_ROUNDS:
                votes.append(vote_for("recall", loan.holder, lender))
        if self._state.rounds >= self._next_test and any(n.result == "late" for n in unproven):
            votes.append(_TEST)
        return tuple(votes)

    @property
    def _is_open(self) -> bool:
        """Only in runs with spot checks can a report carry votes."""
        can_vote = self._state.spec.spot_checks and self._assignment.share is not None
        return can_vote and self._roster.is_crowded and not self._assignment.is_last_round

    @property
    def _may_lend(self) -> bool:
        plan = self._assignment.plan
        round_samples = sum(share.target for share in plan.shares)
        unproven = sum(not self._is_proven(loan) for loan in self._loans)
        return (
            len(self._seated) >= _MEMBERS_MIN
            and unproven < min(UNPROVEN_MAX, max(1, len(self._seated) // 4))
            and len(self._roster.seats) >= self._state.spec.group_max
            and not self._roster.invited
            and self._state.rounds >= self._paused_until
            and self._assignment.budget.samples - plan.done >= _ROUNDS_LEFT_MIN * round_samples
        )

    def _nomination(self) -> tuple[bytes, ...]:
        speeds = self._deliveries.speeds(self._assignment.plan)
        if not (speeds and self._may_lend):
            return ()
        slowest = min(sorted(speeds), key=speeds.__getitem__)
        if (peer := self.offers.fastest(CLAIMED_GAIN * speeds[slowest])) is None:
            return ()
        lender = min(self._unused_seats(), default=slowest)
        return (vote_for("lend", lender, member_name(peer)),)

    def _unused_seats(self) -> set[bytes]:
        """Return the members on standby, unless the group is full without them."""
        has_room = len(self._seated) < self._state.spec.group_max
        return self._roster.seats - self._seated if has_room else set()

    # --- proofs ---

    def questions(self) -> list[AskSpeed]:
        tests, self._tests = self._tests, []
        return tests + self.offers.questions(self._state.now_s)

    def tested(self, event: SpeedTested) -> None:
        for loan in self._loans:
            if loan.holder == member_name(event.peer) and loan.result != "wrong":
                loan.result = event.result

    def _begin_test(self) -> None:
        """Each member also retests one earlier holder, whose machine may now serve a new one."""
        assignment = self._assignment
        self.test = test = speed_test(assignment.plan, assignment.fragment.lineage_hash)
        self._next_test = self._state.rounds + _TEST_EVERY - 1
        held = [loan for loan in self._loans if loan.rate and not loan.lapses]
        passed = [loan for loan in held if loan.result == "passed"]
        due = [loan for loan in held if loan.result == "late"][-UNPROVEN_MAX:]
        due += self._state.options.rng.sample(passed, min(1, len(passed)))
        peers = {member_name(peer): peer for peer in self._roster.everybody}
        self._tests = [
            AskSpeed(peers[loan.holder], test, test.samples / (_TESTED_GAIN * loan.rate))
            for loan in due
            if loan.holder in peers
        ]

    def _is_proven(self, loan: _Loan) -> bool:
        rate = self._deliveries.rate(loan.holder)
        delivers = rate is None or rate > _DELIVERED_GAIN * loan.rate
        return not loan.lapses and loan.result == "passed" and delivers

    # --- a new plan ---

    def averaged(self, ended: Plan, reports: Mapping[bytes, WorkReport]) -> None:
        """Follow the plan that has replaced `ended`, and carry out what its members voted for."""
        if self.test is None:  # it takes the members' time
            self._deliveries.record(ended, reports, self._state.now_s - self._assignment.planned_s)
        self.follow_plan()
        carried = _carried(ended, reports) - self._seated
        if carried and self._roster.is_crowded and not self._assignment.is_last_round:
            changes = itertools.product(
                get_args(Motion), sorted(self._roster.seats), sorted({*self._reserve, b""})
            )
            self._carry_out([change for change in changes if vote_for(*change) in carried])
            if _TEST in carried:
                self._begin_test()
        self._publish()

    def follow_plan(self) -> None:
        roster = self._roster
        self._assignment.unseated = b""
        self.test = None
        seated = {share.name for share in self._assignment.plan.shares}
        entered = seated - self._seated
        self._seated = seated
        roster.recalled &= set(map(member_name, roster.everybody))
        if not roster.is_crowded:
            self._loans.clear()
        for loan in tuple(self._loans):
            if not loan.lapses and loan.holder not in seated:
                self._vacated(loan)
            if loan.lapses:
                self._fill(loan, entered, available=self._reserve)
            else:
                self._judge(loan)
        self._publish()

    def _vacated(self, loan: _Loan) -> None:
        """A holder may miss a round, but cannot evade its recall in that way."""
        if loan.was_absent:
            self._recall(loan)
        else:
            loan.was_absent = True
            self._invite(loan, loan.holder)

    def _judge(self, loan: _Loan) -> None:
        loan.rate = loan.rate or self._least_rate(self._seated - {loan.holder})
        if self._is_proven(loan):
            loan.doubts = max(0, loan.doubts - 1)
            loan.was_absent = False
        else:
            loan.doubts = min(PROOF_ROUNDS, loan.doubts + 1)

    def _fill(self, loan: _Loan, entered: set[bytes], available: Collection[bytes]) -> None:
        """Whoever takes a lent seat holds the loan, whether or not it was invited."""
        assert loan.lapses is not None
        state = self._state
        is_returning = loan.holder == loan.lender
        uninvited = entered - {other.holder for other in self._loans}
        if is_returning and loan.lender not in available:  # an ordinary vacancy
            uninvited &= self._roster.recalled
        is_full = len(self._seated) >= state.spec.group_max
        has_lapsed = state.rounds >= loan.lapses[0] and state.now_s >= loan.lapses[1]
        if loan.holder in entered and not is_returning:
            self._seat(loan, loan.holder)
        elif loan.lender in entered:
            self._loans.remove(loan)
        elif is_full and uninvited:
            self._seat(loan, min(uninvited))
        elif is_full or (is_returning and has_lapsed):
            self._loans.remove(loan)
        elif not is_returning and loan.holder not in available and not loan.doubts:
            self._invite(loan, loan.lender)
        elif not is_returning and (has_lapsed or loan.holder not in available):
            self._recall(loan)

    def _carry_out(self, changes: Sequence[tuple[Motion, bytes, bytes]]) -> None:
        """One seat changes per round, and recalls come first."""
        for motion, holder, lender in changes:
            is_known = any(loan.holder == holder for loan in self._loans)
            if motion == "doubt" and not is_known and holder != self._assignment.name:
                self._loans.append(_Loan(lender, 0.0, holder))
        if changes and changes[0][0] != "doubt":
            self._unseat(*changes[0])

    def _least_rate(self, names: Collection[bytes]) -> float:
        speeds = self._deliveries.speeds(self._assignment.plan)
        measured = (name for name in names if name in speeds)
        return min((min(speeds[n], self._deliveries.best_rate(n)) for n in measured), default=0.0)

    def _unseat(self, motion: Motion, leaving: bytes, invited: bytes) -> None:
        loan = next((loan for loan in self._loans if loan.holder == leaving), None)
        if loan is None:
            loan = _Loan(leaving, 0.0, leaving)
            self._loans.append(loan)
        if motion == "recall":
            loan.lender = invited
            self._recall(loan)
        else:
            loan.rate = max(loan.rate, self._least_rate([leaving]))
            loan.doubts = 1
            self._invite(loan, invited)
        if leaving in self._seated:
            self._seated.remove(leaving)
            self._assignment.unseated = leaving
        if leaving == self._assignment.name:
            self._loans.clear()

    def _invite(self, loan: _Loan, name: bytes) -> None:
        loan.holder = name
        loan.lapses = self._state.rounds + _VACANT_ROUNDS, self._state.now_s + _VACANT_S

    def _seat(self, loan: _Loan, name: bytes) -> None:
        loan.holder = name
        loan.lapses = None
        loan.doubts += 1
        loan.result = "late"

    def _recall(self, loan: _Loan) -> None:
        self._roster.recalled |= {loan.holder}
        pause = _PAUSE_ROUNDS[min(self._failures, len(_PAUSE_ROUNDS) - 1)]
        self._paused_until = self._state.rounds + pause
        self._failures += 1
        self._invite(loan, loan.lender)

    def _publish(self) -> None:
        roster = self._roster
        roster.invited = frozenset(loan.holder for loan in self._loans if loan.lapses)
        excluded = roster.seats | roster.recalled
        peers = roster.everybody if self._is_open else ()
        reserve = {peer for peer in peers if member_name(peer) not in excluded}
        self.offers.draw(reserve, self._assignment.fragment.lineage_hash)


def _carried(plan: Plan, reports: Mapping[bytes, WorkReport]) -> set[bytes]:
    """Absent members count against a motion, so leaving some out of a group creates no majority."""
    voters = (reports[share.name] for share in plan.shares if share.name in reports)
    counts = Counter(vote for report in voters for vote in set(report.confirmed))
    return {vote for vote, count in counts.items() if 2 * count > len(plan.shares)}
