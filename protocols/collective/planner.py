"""Derive the next round's plan from the last one and the reports that its group agreed on.

This is a pure function, so every member gets the same plan. Reports are untrusted:
  - A peer is credited with no more samples than the plan assigned to it.
  - Its speed counts as at most `SPEED_RATIO_MAX` times the others' median, or as what it had before.
    That limit is raised only while most of the others confirm its work; see `spot_checks`.
  - The most senior member is never put on standby, nor is a majority for a speed that a few claim.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from murmura.protocols.averaging.messages import MEMBERS_MAX
from murmura.protocols.collective.forecast import Group, trainers_needed
from murmura.protocols.collective.plan import (
    BOOST_MAX,
    SECONDS_MAX,
    STRETCH_MAX,
    TRIAL_ROUNDS,
    OuterRates,
    Plan,
    Share,
    Standby,
    WorkReport,
    member_name,
)
from murmura.protocols.collective.recipe import (
    OVERLAP_MAX,
    ROUNDS_MIN,
    Budget,
    Cost,
    Setup,
    alone_stretch,
    best_setup,
    lr_scale,
    outer_rates,
)
from murmura.protocols.errors import RemoteProtocolError
from murmura.protocols.ids import PeerID

SPEED_RATIO_MAX: Final = 8.0
_BOOST_STEP: Final = 4.0
"""A boost grows by this factor in a round of confirmed work, and shrinks by it in any other."""
_DELIVERED_SHARE: Final = 0.25
"""The share of its target that such a round needs. One that others begin may end at half of it."""
STANDBY_GAIN: Final = 1.1
"""Peers go on standby only if the run is at least this much faster without them."""
_RETRY_ROUNDS: Final = 50
"""A standby lasts at least as long as this many rounds with that peer, so retries cost little."""
_SAMPLE_S_MIN: Final = 1e-9
_POSITIONS: Final = 1 << 55
"""The cursor wraps here, so that the successor of any plan can be encoded."""


@dataclass(frozen=True, slots=True)
class _Member:
    name: bytes
    report: WorkReport
    """With its samples and backlog capped."""
    cost: Cost
    age: int
    boost: float

    @property
    def is_measured(self) -> bool:
        """Withholding its measurements does not keep a peer off standby."""
        return self.age == TRIAL_ROUNDS or bool(self.report.link_s and self.report.sample_s)


def first_plan(budget: Budget, step: int = 0) -> Plan:
    """Return the plan of a run that starts at `step`: one global batch."""
    return Plan(version=step + 1, done=step * budget.batch, cursor=(step + 1) * budget.batch)


def check_plan_untrusted(budget: Budget, plan: Plan, version: int) -> None:
    """Check that a fetched plan can follow the state of `version`. Raises RemoteProtocolError."""
    ends = (plan.version, *(item.until for item in plan.standby))
    if max(ends) > budget.steps or plan.version < min(version + 1, budget.steps):
        raise RemoteProtocolError("a plan for steps outside the rest of the run")
    if plan.done + sum(share.count for share in plan.shares) > budget.samples:
        raise RemoteProtocolError("a plan with more work than the run has")
    if not 0 < len(plan.shares) == len({share.name for share in plan.shares}):
        raise RemoteProtocolError("a plan without members, or with one of them twice")


def exceeds(budget: Budget, plan: Plan) -> bool:
    """Tell whether a plan reaches beyond the end of a run."""
    ends = (plan.version, *(item.until for item in plan.standby))
    work = plan.done + sum(share.count for share in plan.shares)
    return max(ends) > budget.steps or work > budget.samples


def resumed_plan(budget: Budget, plan: Plan, version: int) -> Plan:
    """Replace a plan that was made for another length: its members share one global batch."""
    work = budget.batch if version < budget.steps else 0
    shares = []
    cursor = plan.cursor
    for index, share in enumerate(plan.shares):
        count = len(range(index, work, len(plan.shares)))
        shares.append(replace(share, target=count, start=cursor, count=count, backlog=0))
        cursor += count
    return replace(
        plan,
        version=min(version + 1, budget.steps),
        done=min(plan.done, budget.samples - work),
        cursor=cursor,
        shares=tuple(shares),
        standby=tuple(
            Standby(item.name, min(item.until, budget.steps))
            for item in plan.standby
            if item.until > version
        ),
        round_s=plan.step_s,
        stretch=1,
    )


def is_open_ended(budget: Budget, plan: Plan) -> bool:
    """Tell whether a lone member's round is long for a download, and ends as soon as that does."""
    is_stretched = len(plan.shares) == 1 and plan.stretch > 1
    return budget.spares and is_stretched and plan.version < budget.steps


def next_plan(
    budget: Budget,
    plan: Plan,
    version: int,
    reports: Mapping[bytes, WorkReport],
    *,
    alone_s: float = 0.0,
    open_s: float = 0.0,
) -> tuple[OuterRates, Plan]:
    """Return the outer rates of the round that has ended at `version`, and the next round's plan.

    Args:
      alone_s: the time that this peer needs for a round by itself. It counts only in a group of
        one, where nobody else derives the plan.
      open_s: how long the round of such a peer should last, because others are downloading.
    """
    everybody = _members(plan, reports)
    credited = [member.report.samples for member in everybody]
    done = min(budget.samples, plan.done + sum(credited) if plan.shares else plan.cursor)
    members, setup, link_s, pause = _best_group(budget, everybody)
    until = min(budget.steps, version + pause)
    standby = [old for old in plan.standby if old.until > version and old.name not in reports]
    standby += [Standby(member.name, until) for member in everybody if member not in members]
    joining = 2 * sum(member.report.joining for member in members) >= len(members)
    stretch = min(STRETCH_MAX, 2 * plan.stretch) if joining else 1

    # Rounds start short, because nothing has been measured yet.
    factor = max(stretch, alone_stretch(setup, alone_s) if len(reports) == 1 else 1)
    span = min(factor * sum(setup.targets), budget.samples // ROUNDS_MIN, 2 * done)
    if open_s and len(reports) == 1:
        stretch = max(stretch, 2)
        steps = min(math.ceil(open_s / members[0].cost.step_s(budget.batch)), budget.steps)
        span = max(span, min(steps * budget.batch, budget.samples - done - 2 * budget.batch))
    targets = [
        batch * max(1, round(target / batch * span / sum(setup.targets)))
        for batch, target in zip(setup.batches, setup.targets, strict=True)
    ]
    overlap = min(OVERLAP_MAX, 1.5 * link_s / setup.compute_s)
    wanted = [
        n + b * math.ceil(overlap * n / b) for b, n in zip(setup.batches, targets, strict=True)
    ]
    ends_at = max(version + 1, (done + sum(targets)) // budget.batch)
    is_last = ends_at >= budget.steps
    left = budget.samples - done
    if is_last or sum(wanted) > left:
        wanted = [-(-left * target // sum(targets)) for target in targets]

    shares = []
    cursor = plan.cursor % _POSITIONS
    backlogs = [member.report.backlog for member in members]
    if is_open_ended(budget, plan) and members[0].name == plan.shares[0].name:
        returned = min(max(0, backlogs[0] - wanted[0]), plan.shares[0].count, cursor)
        backlogs[0] -= returned  # the end of its samples, which are the last ones assigned
        cursor -= returned
    free = max(0, left - sum(backlogs))
    for member, batch, target, want, backlog in zip(
        members, setup.batches, targets, wanted, backlogs, strict=True
    ):
        count = min(max(0, want - backlog), free)
        share = Share(
            name=member.name,
            batch=batch,
            target=backlog + count if is_last else min(target, backlog + count),
            start=cursor,
            count=count,
            backlog=backlog,
            age=member.age,
            sample_s=member.cost.sample_s if member.report.sample_s else 0.0,
            boost=member.boost,
        )
        shares.append(share)
        cursor = cursor + count
        free = free - count
    steps_s = [m.cost.step_s(share.batch) for m, share in zip(members, shares, strict=True)]
    length = sum(share.target for share in shares) / sum(setup.targets)
    rounds = budget.samples / sum(setup.targets)
    return outer_rates(budget.recipe, credited, rounds, setup.overlap), Plan(
        version=min(budget.steps, ends_at),
        done=done,
        cursor=cursor,
        shares=tuple(shares),
        standby=tuple(standby[-MEMBERS_MAX:]),
        lr_scale=lr_scale(budget, setup),
        round_s=min(SECONDS_MAX, setup.compute_s * length),
        step_s=min(SECONDS_MAX, max(steps_s)),
        stretch=stretch,
    )


def accepted_samples(plan: Plan, claimed: Mapping[PeerID, float]) -> dict[PeerID, float]:
    """Cap each member's work in a round at what the round's plan assigned to it."""
    if not plan.shares:
        return dict.fromkeys(claimed, (plan.cursor - plan.done) / len(claimed))
    assigned = {share.name: share.backlog + share.count for share in plan.shares}
    return {peer: min(int(n), assigned.get(member_name(peer), 0)) for peer, n in claimed.items()}


def _members(plan: Plan, reports: Mapping[bytes, WorkReport]) -> list[_Member]:
    """Cap the reports, and order them by seniority."""
    shares = {share.name: share for share in plan.shares if share.name in reports}
    measured = {
        name: Cost(max(_SAMPLE_S_MIN, report.sample_s), report.overhead_s)
        for name, report in sorted(reports.items())
        if report.sample_s
    }
    ranked = sorted(measured, key=lambda name: measured[name].sample_s)
    members = []
    for name in (*shares, *sorted(reports.keys() - shares.keys())):
        report = reports[name]
        share = shares.get(name)
        assigned = share.backlog + share.count if share else 0
        samples = min(report.samples, assigned)
        report = replace(report, samples=samples, backlog=min(report.backlog, assigned - samples))
        if len(shares) < len(plan.shares):  # an absent member may have caused the recent delays
            report = replace(report, link_s=report.best_link_s)
        others = [measured[other] for other in ranked if other != name]
        cost = measured.get(name, Cost(1.0))
        boost = 1.0
        if others:
            usual = others[len(others) // 2]
            claimed = measured.get(name, usual)
            accepted_s = share.sample_s * share.boost if share else 0.0
            limit = _boost_limit(plan, share, reports) if share else 1.0
            cost = _capped(claimed, usual, accepted_s, limit)
            boost = min(limit, _capped(claimed, usual, accepted_s, 1.0).sample_s / cost.sample_s)
        age = min(TRIAL_ROUNDS, share.age + 1) if share else 0
        members.append(_Member(name, report, cost, age, boost))
    return members


def _boost_limit(plan: Plan, share: Share, reports: Mapping[bytes, WorkReport]) -> float:
    """Absent members count as unconvinced, so leaving some out of a group creates no majority."""
    others = {item.name for item in plan.shares} - {share.name}
    votes = sum(share.name in reports[name].confirmed for name in others & reports.keys())
    has_delivered = reports[share.name].samples > _DELIVERED_SHARE * share.target
    if has_delivered and 2 * votes > len(others):
        return min(BOOST_MAX, share.boost * _BOOST_STEP)
    return max(1.0, share.boost / _BOOST_STEP)


def _capped(cost: Cost, usual: Cost, accepted_s: float, boost: float) -> Cost:
    ratio = boost * max(SPEED_RATIO_MAX, usual.sample_s / accepted_s if accepted_s else 0.0)
    return Cost(
        max(cost.sample_s, usual.sample_s / ratio), max(cost.overhead_s, usual.overhead_s / ratio)
    )


def _doubted(group: Sequence[_Member], everybody: Sequence[_Member]) -> list[_Member]:
    """Return the members without the advantage in speed that they could have made up.

    That includes a boost, which must not put the members that check it on standby.
    """
    sample_s = statistics.median_high(member.cost.sample_s for member in everybody)
    overhead_s = statistics.median_high(member.cost.overhead_s for member in everybody)

    def doubted(member: _Member) -> _Member:
        def slowed(seconds: float, usual_s: float) -> float:
            return max(seconds, min(usual_s, SPEED_RATIO_MAX * member.boost * seconds))

        cost = member.cost
        cost = Cost(slowed(cost.sample_s, sample_s), slowed(cost.overhead_s, overhead_s))
        return replace(member, cost=cost)

    return list(map(doubted, group))


def _best_group(
    budget: Budget, everybody: Sequence[_Member]
) -> tuple[Sequence[_Member], Setup, float, int]:
    """Return the members worth waiting for, their setup and link time, and the others' pause in steps."""
    links_s = [member.report.link_s for member in everybody if member.report.link_s]
    link_s = statistics.median_low(links_s) if links_s else 0.0
    worst_s = max(member.report.best_link_s for member in everybody)

    def option(group: Sequence[_Member]) -> tuple[Sequence[_Member], Setup, float]:
        share = max(member.report.best_link_s for member in group) / worst_s if worst_s else 1.0
        its_link_s = link_s * share if len(group) > 1 else 0.0
        return (
            group,
            best_setup(budget, tuple(member.cost for member in group), its_link_s),
            its_link_s,
        )

    whole = option(everybody)
    known = [member for member in everybody[1:] if member.is_measured]
    if not known:
        return *whole, 0
    slowest_s = max(member.cost.step_s(1) for member in known)
    suspects = (
        frozenset(m.name for m in known if 2 * m.report.best_link_s > worst_s),
        frozenset(m.name for m in known if 2 * m.cost.step_s(1) > slowest_s),
        frozenset(m.name for m in known),
    )
    groups = ([m for m in everybody if m.name not in left] for left in dict.fromkeys(suspects))
    best = max(map(option, groups), key=lambda found: found[1].useful_samples_per_s)
    if best[1].useful_samples_per_s < STANDBY_GAIN * whole[1].useful_samples_per_s:
        best = whole
    elif _is_minority(best[0], everybody):
        few, all_ = (option(_doubted(group, everybody))[1] for group in (best[0], everybody))
        if few.useful_samples_per_s < STANDBY_GAIN * all_.useful_samples_per_s:
            best = whole
    if budget.spares:
        best = option(_needed(budget, best[0], everybody, best[2]))
    pause = int(
        _RETRY_ROUNDS * max(link_s, slowest_s) * best[1].useful_samples_per_s / budget.batch
    )
    return *best, max(1, budget.steps // ROUNDS_MIN, pause)


def _is_minority(group: Sequence[_Member], everybody: Sequence[_Member]) -> bool:
    return len(everybody) > 2 and 2 * len(group) <= len(everybody)


def _needed(
    budget: Budget, group: Sequence[_Member], everybody: Sequence[_Member], link_s: float
) -> Sequence[_Member]:
    """Leave out the slowest members, as long as the run ends about as soon without them."""

    def fastest(candidates: Sequence[_Member]) -> list[_Member]:
        senior, *rest = candidates
        ranked = [senior, *sorted(rest, key=lambda m: m.cost.step_s(1) * m.is_measured)]
        count = trainers_needed(budget, Group(tuple(m.cost for m in ranked), link_s))
        spares = {member.name for member in ranked[count:] if member.is_measured}
        return [member for member in group if member.name not in spares]

    kept = fastest(group)
    return fastest(_doubted(group, everybody)) if _is_minority(kept, everybody) else kept
