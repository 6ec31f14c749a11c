"""Placement: which stage a joining peer hosts, which member moves to an empty stage, and which may leave.

Rules:
  - Only a stage's synced members have its state, so the last of them stays until another has fetched it.
  - A member moves only from a stage that keeps a synced member, and only to one whose state is available.
  - No node is assigned a stage that it reports as too large for its memory.
  - In a run with spares, a peer gets a stage only if that needs a host. Spares move before replicas do.
    One that still lacks the state becomes a spare again when the former host returns.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from murmura.protocols.ids import PeerID
from murmura.protocols.pipeline.messages import JoinWanted
from murmura.protocols.pipeline.view import SPARE, Member


@dataclass(frozen=True, slots=True)
class MemberStatus:
    """What the leader knows of one member."""

    member: Member
    synced: bool
    leaving: bool
    counted: int
    """The number of microbatches in its gradient, which a move would discard."""
    speed: float | None = None
    """Its self-reported throughput, in microbatches per second."""
    fits: tuple[int, ...] = ()
    """The stages that it can hold; empty for any."""
    flops: float = 0.0

    def can_host(self, stage: int) -> bool:
        return not self.fits or stage in self.fits


@dataclass(frozen=True, slots=True)
class HostPlan:
    """The hosts that each stage should have, by the forecast."""

    hosts: tuple[tuple[PeerID, ...], ...]
    index: int
    """The record for which it was made. It says nothing about later members."""


def unknown(member: Member, speed: float | None = None) -> MemberStatus:
    """Return the status of a member that has not reported yet. It is assumed to fit only its assigned stage."""
    return MemberStatus(
        member, synced=False, leaving=False, counted=0, speed=speed, fits=(member.stage,)
    )


class Staffing:
    """The members by stage. Updates are incremental, because the leader consults it for every report.

    Args:
      term, step: Those of the last record.
      first_step: The step at which any node can build any stage's state by itself.
      hosts_wanted: See `LedgerSettings`.
    """

    __slots__ = (
        "_first_step",
        "_hosts_wanted",
        "_leaving",
        "_measured",
        "_spares",
        "_speeds",
        "_staying",
        "epoch",
        "stages",
        "step",
    )

    def __init__(
        self,
        statuses: Iterable[MemberStatus],
        *,
        stages: int,
        step: int,
        term: int = 0,
        first_step: int = 0,
        hosts_wanted: int = 0,
    ) -> None:
        self.stages = stages
        self.step = step
        self._first_step = first_step
        self._hosts_wanted = hosts_wanted
        self.epoch = term
        self._spares: dict[PeerID, MemberStatus] = {}
        self._staying: list[dict[PeerID, MemberStatus]] = [{} for _ in range(stages)]
        self._leaving: list[dict[PeerID, MemberStatus]] = [{} for _ in range(stages)]
        self._speeds = [0.0] * stages
        self._measured = [0] * stages
        """Per stage, over the staying members: their total throughput, and how many are measured."""
        for status in statuses:
            self.put(status)

    def put(self, status: MemberStatus) -> None:
        """Add a member, or update its status. Its stage must not have changed."""
        stage = status.member.stage
        peer = status.member.peer
        if stage == SPARE:
            self._spares[peer] = status
            return
        group = self._staying
        other = self._leaving
        if status.leaving:
            group, other = other, group
        for former in (other[stage].pop(peer, None), group[stage].get(peer)):
            if former is not None:
                self._count_speed(former, -1)
        group[stage][peer] = status
        self._count_speed(status, 1)

    def _count_speed(self, status: MemberStatus, sign: int) -> None:
        if status.speed is not None and not status.leaving:
            self._speeds[status.member.stage] += sign * status.speed
            self._measured[status.member.stage] += sign

    def of(self, members: Iterable[Member], *, step: int) -> Staffing:
        """Return the staffing for these members. One that was since admitted, fenced or moved has no tally and no state."""
        statuses = (self._find(member) or unknown(member) for member in members)
        return Staffing(
            statuses,
            stages=self.stages,
            step=step,
            term=self.epoch,
            first_step=self._first_step,
            hosts_wanted=self._hosts_wanted,
        )

    @property
    def _is_initial(self) -> bool:
        return self.step == self._first_step

    def _find(self, member: Member) -> MemberStatus | None:
        if member.is_spare:
            found = self._spares.get(member.peer)
        else:
            found = self._staying[member.stage].get(member.peer)
            found = found or self._leaving[member.stage].get(member.peer)
        return found if found is not None and found.member == member else None

    # --- throughput ---

    def speed(self, stage: int) -> float:
        """Return a stage's total throughput. Unmeasured members are assumed to have the mean throughput."""
        unmeasured = len(self._staying[stage]) - self._measured[stage]
        return self._speeds[stage] + unmeasured * self._typical

    def speed_of(self, status: MemberStatus) -> float:
        return status.speed if status.speed is not None else self._typical

    @property
    def _typical(self) -> float:
        measured = sum(self._measured)
        return sum(self._speeds) / measured if measured else 1.0

    def staying(self, stage: int) -> list[MemberStatus]:
        """Return the members of a stage that do not want to leave."""
        return list(self._staying[stage].values())

    def is_settled(self, stage: int) -> bool:
        """Return whether all members of a stage are staying, have its state, and have reported their throughput."""
        staying = self._staying[stage].values()
        if self._leaving[stage] or self._measured[stage] < len(staying):
            return False
        return all(status.synced for status in staying)

    # --- placement ---

    def stage_for(self, join: JoinWanted) -> int:
        """Return the stage of a joining peer, or SPARE."""
        stage = self._preferred_stage(join)
        if not self._hosts_wanted or join.insists:
            return stage
        # A former host may have a state that no member has.
        has_state = any(status.synced for status in self._staying[stage].values())
        has_preference = join.holds is not None or join.stage is not None
        if has_preference and (self._is_short(stage) or not has_state):
            return stage
        fitting = [stage for stage in join.fits if stage < self.stages] or range(self.stages)
        short = filter(self._is_short, fitting)
        return min(short, key=lambda stage: len(self._staying[stage]), default=SPARE)

    def _is_short(self, stage: int) -> bool:
        return len(self._staying[stage]) < self._hosts_wanted

    def _preferred_stage(self, join: JoinWanted) -> int:
        """Return the stage whose current state a joining peer holds, else its own choice, else the slowest that fits it."""
        if (
            join.holds is not None
            and (join.holds.epoch, join.holds.step) == (self.epoch, self.step)
            and join.holds.stage < self.stages
        ):
            return join.holds.stage
        if join.stage is not None and join.stage < self.stages:
            return join.stage
        fitting = [stage for stage in join.fits if stage < self.stages]
        return min(fitting or range(self.stages), key=self.speed)

    def may_leave(self, leaver: MemberStatus) -> bool:
        """Return whether a member can leave without loss, for example because a staying member holds its stage's state."""
        if not leaver.synced or self._is_initial or not (any(self._staying) or self._idle()):
            return True
        return any(status.synced for status in self._staying[leaver.member.stage].values())

    def stateless(self) -> list[int]:
        """List the stages whose state no member has: the run waits for a peer that still holds it."""
        return [
            stage
            for stage in range(self.stages)
            if not any(s.synced for s in self._staying[stage].values())
            and not any(s.synced for s in self._leaving[stage].values())
        ]

    def rescue(self, *, replicas: int = 1, copies: bool = False) -> tuple[PeerID, int] | None:
        """Choose a member to move at once to a stage that would otherwise have too few replicas.

        Args:
          replicas: The number required per stage. It exceeds one only before the run has started.
          copies: Members keep copies of all stages, so a stage needs no donor.
        """
        for stage in range(self.stages):
            has_donor = self._is_initial or any(s.synced for s in self._leaving[stage].values())
            is_short = (has_donor or copies) and len(self._staying[stage]) < replicas
            if is_short and (move := self._move_towards(stage, keep=replicas)) is not None:
                return move
        return None

    def relieved(self) -> set[PeerID]:
        """Return the replacements that lack a stage's state, although enough later members have it."""
        found: set[PeerID] = set()
        for members in self._staying if self._hosts_wanted else ():
            holders = [status.member.since for status in members.values() if status.synced]
            if len(holders) >= self._hosts_wanted:
                found |= {p for p, status in members.items() if status.member.since < min(holders)}
        return found

    def _move_towards(self, stage: int, *, keep: int) -> tuple[PeerID, int] | None:
        """Return the first of the fewest moves that add a member to a stage.

        A surplus member that is too small for it can relieve a larger one elsewhere, which moves next.
        """
        if not self._idle() and all(len(members) <= keep for members in self._staying):
            return None
        targets = [stage]
        for target in targets:
            targets += [
                other
                for other, members in enumerate(self._staying)
                if other not in targets
                and len(members) == keep
                and any(s.synced and s.can_host(target) for s in members.values())
            ]
        moves = ((self._surplus(target, keep=keep), target) for target in targets)
        return next(((peer, target) for peer, target in moves if peer is not None), None)

    def reinforce(self) -> tuple[PeerID, int] | None:
        """Choose a member to move, at the end of a step, to a stage with too few replicas. Only one fetch runs at a time."""
        if any(self._leaving) or any(not s.synced for g in self._staying for s in g.values()):
            return None
        wanted = self._hosts_wanted or 2
        for stage in range(self.stages):
            is_short = 0 < len(self._staying[stage]) < wanted
            if is_short and (peer := self._surplus(stage, keep=wanted)) is not None:
                return peer, stage
        return None

    def moves_towards(self, plan: HostPlan) -> dict[PeerID, int]:
        """Return the next moves that give each stage its planned hosts.

        Spares join a stage at once. Its other hosts become spares only when all planned ones have its state.
        """
        moves: dict[PeerID, int] = {}
        idle = {status.member.peer: status for status in self._idle()}
        for stage, peers in enumerate(plan.hosts):
            present = self._staying[stage]
            if not any(status.synced for status in present.values()):
                continue
            moves |= {p: stage for p in peers if p in idle and idle[p].can_host(stage)}
            if peers and all(peer in present and present[peer].synced for peer in peers):
                known = (p for p, status in present.items() if status.member.since <= plan.index)
                moves |= {peer: SPARE for peer in known if peer not in peers}
        return moves

    def _idle(self) -> list[MemberStatus]:
        return [status for status in self._spares.values() if not status.leaving]

    def _surplus(self, target: int, *, keep: int) -> PeerID | None:
        """Choose a member that fits `target`: the fastest spare, or else a replica."""
        if spares := [status for status in self._idle() if status.can_host(target)]:
            return min(spares, key=lambda s: (-s.flops, s.member.peer)).member.peer
        return self._surplus_replica(target, keep=keep)

    def _surplus_replica(self, target: int, *, keep: int) -> PeerID | None:
        """Choose the one that costs least, from the fullest stage, if `keep` synced ones remain."""
        crowds = (
            members.values()
            for members in self._staying
            if len(members) > keep and any(s.can_host(target) for s in members.values())
        )
        crowd = list(max(crowds, key=len, default=()))
        synced = sum(s.synced for s in crowd)
        able = [s for s in crowd if synced - s.synced >= keep and s.can_host(target)]
        if not able:
            return None
        return min(able, key=lambda s: (s.synced, s.counted, s.member.peer)).member.peer
