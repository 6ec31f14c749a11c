"""Bounds on what a member says of its work in a round. Every member derives the same ones."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.averaging.messages import Member
from murmura.protocols.collective.plan import Plan, member_name, report_of
from murmura.protocols.ids import PeerID

_MISSED_MAX: Final = 4
"""A member that missed rounds has their work in its update."""


@dataclass(frozen=True, slots=True)
class Claim:
    weight: float
    """Its weight in the mean."""
    work: float
    """Steps or samples. An update may grow in proportion."""
    batch: int = 1
    """Work per step."""
    may_be_empty: bool = False
    """A member without work, as after adopting a state, claims one step to complete the group."""

    def allowance(self, other: Claim) -> float:
        """Return how many times longer than the other's this update may be, on the same data."""
        steps = math.ceil(self.work / self.batch) / max(1, math.ceil(other.work / other.batch))
        return max(1.0, steps) * math.sqrt(max(self.batch / other.batch, other.batch / self.batch))


def by_steps(steps: int, member: Member) -> Claim:
    """Accept no more than the steps that have passed since the last average."""
    work = min(member.weight, _MISSED_MAX * steps)
    return Claim(min(member.weight, steps), work, may_be_empty=work <= 1 < steps)


def by_quota(steps: int, batch: int, member: Member) -> Claim:
    """A member with little data of its own trains on only some of its steps."""
    return Claim(
        min(member.weight, steps), min(report_of(member.note).samples, _MISSED_MAX * steps * batch)
    )


def by_plan(plan: Plan, member: Member) -> Claim:
    """Accept no more than the samples that were assigned, so weight and credited work are equal."""
    share = plan.share_of(member_name(member.peer))
    assigned = share.backlog + share.count if share else 0
    samples = min(
        report_of(member.note).samples, assigned if plan.shares else plan.cursor - plan.done
    )
    return Claim(samples, samples, share.batch if share else 1)


def weighted(
    bound: Callable[[Member], Claim], factor: Callable[[PeerID], float], member: Member
) -> Claim:
    """Scale a bounded claim's weight, but not its work. Members need not agree on the factor."""
    claim = bound(member)
    return replace(claim, weight=claim.weight * factor(member.peer))
