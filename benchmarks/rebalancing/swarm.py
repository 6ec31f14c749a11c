"""A pipeline's members in virtual time. The production cores assign stages; calls are not
simulated.
"""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Final

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.members.balance import Balance
from murmura.protocols.pipeline.members.placement import MemberStatus, Staffing
from murmura.protocols.pipeline.messages import JoinWanted
from murmura.protocols.pipeline.view import Member

STEP_S: Final = 10
"""Of the run: between two, members may change their stage."""
FETCH_S: Final = 30
"""What a newcomer needs for a stage's state."""
NOTICE_S: Final = 120
"""That a machine is told before it is taken back."""
_NOISE: Final = 0.05
"""All machines are equally fast, and measure it as this much more or less."""


@dataclass(slots=True)
class _Machine:
    member: Member
    speed: float
    ready_at_s: int
    leaves_at_s: int | None = None


@dataclass(frozen=True, slots=True)
class Outcome:
    """Of one run."""

    percent_of_optimal: float
    """Of what the same machines do at best: so many equal ones cannot be dealt to the stages more evenly."""
    moves: int
    seconds_stage_empty: int
    """While there were as many machines as stages."""


class Swarm:
    """Machines that come and go, as many as a trace says.

    Args:
      rebalance_s: as in the run file.
    """

    def __init__(self, stages: int, rebalance_s: float, seed: int) -> None:
        self._stages = stages
        self._balance = Balance(rebalance_s)
        self._rng = random.Random(seed)
        self._machines: dict[PeerID, _Machine] = {}
        self._born = 0

    def run(self, alive: list[int]) -> Outcome:
        """Live through a trace of one count per minute."""
        done = best = 0.0
        moves = empty_s = 0
        for now_s in range(0, len(alive) * 60, STEP_S):
            self._come_and_go(now_s, alive[now_s // 60])
            moves += self._move(now_s)
            serving = [0] * self._stages
            for machine in self._machines.values():
                serving[machine.member.stage] += machine.ready_at_s <= now_s
            possible = len(self._machines) // self._stages
            done += min(min(serving), possible)
            best += possible
            empty_s += STEP_S * (possible > 0 and min(serving) == 0)
        return Outcome(round(100 * done / best, 2), moves, empty_s)

    def _come_and_go(self, now_s: int, alive: int) -> None:
        for peer in [p for p, m in self._machines.items() if m.leaves_at_s is not None]:
            if now_s >= (self._machines[peer].leaves_at_s or 0):
                del self._machines[peer]
        staying = [p for p, m in self._machines.items() if m.leaves_at_s is None]
        for peer in self._rng.sample(staying, max(0, len(staying) - alive)):
            self._machines[peer].leaves_at_s = now_s + NOTICE_S
        if alive > len(staying):
            staffing = self._staffing(now_s)
            for _ in range(alive - len(staying)):
                self._join(now_s, staffing)

    def _join(self, now_s: int, staffing: Staffing) -> None:
        self._born += 1
        member = Member(
            PeerID(b"%038d" % self._born), self._born, staffing.stage_for(JoinWanted(1)), now_s
        )
        speed = self._rng.gauss(1.0, _NOISE)
        # The first ones build the state that the run begins with, each by itself.
        machine = _Machine(member, speed, now_s + FETCH_S if now_s else 0)
        self._machines[member.peer] = machine
        staffing.put(_status(machine, now_s))

    def _staffing(self, now_s: int) -> Staffing:
        statuses = (_status(machine, now_s) for machine in self._machines.values())
        return Staffing(statuses, stages=self._stages, step=now_s + 1)

    def _move(self, now_s: int) -> int:
        """Do what a leader does at the end of a step; return how many change their stage."""
        staffing = self._staffing(now_s)
        move = staffing.rescue() or staffing.reinforce()
        moved = dict([move]) if move else {}
        if not moved and self._balance.is_due(now_s):
            moved = self._balance.moves(now_s, staffing)
        for peer, stage in moved.items():
            machine = self._machines[peer]
            machine.member = Member(peer, machine.member.incarnation, stage, now_s)
            machine.ready_at_s = now_s + FETCH_S
        return len(moved)


def _status(machine: _Machine, now_s: int) -> MemberStatus:
    return MemberStatus(
        machine.member,
        synced=machine.ready_at_s <= now_s,
        leaving=machine.leaves_at_s is not None,
        counted=0,
        speed=machine.speed,
    )
