"""The positions that a peer is likely to train next, so that it can prepare their data."""

from __future__ import annotations

from collections.abc import Sequence

from murmura.protocols.collective.plan import Plan, Share
from murmura.protocols.collective.recipe import Budget


def upcoming(
    budget: Budget, plan: Plan, share: Share | None, assigned: Sequence[range], *, margin: int
) -> list[range]:
    """Return the assigned positions, and then a guess at the share in the next plan.

    That plan is known only when its round starts. It usually repeats this one's layout, and a new
    member comes last.

    Args:
      margin: the least error that the guess allows for.
    """
    end = last_position(budget, plan)
    first = plan.shares[0].start if plan.shares else plan.cursor
    span = plan.cursor - first
    start = span // 2
    count = span // 2
    if share is not None and plan.shares:
        start = share.start - first
        count = share.count
    start = plan.cursor + start
    margin = max(margin, count)
    guesses = (start, start + count + margin), (max(plan.cursor, start - margin), start)
    return [*assigned, *(range(low, min(high, end)) for low, high in guesses)]


def last_position(budget: Budget, plan: Plan) -> int:
    """Estimate where the run ends, if no more work is lost."""
    if plan.version >= budget.steps:
        return plan.cursor
    return plan.cursor + budget.samples - plan.done
