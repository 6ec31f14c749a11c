"""How many machines should train a collective run, and what a further one would save.

The planner, the admission of a joining peer, the status and `murmura plan` all decide by it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.collective.recipe import Budget, Cost, Setup, best_setup
from murmura.protocols.member.roles import (
    Arrangement,
    best_arrangement,
    saved_share,
    seconds_with_joiner,
)

_SIZES: Final = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48)
"""Group sizes between these differ too little to be worth a forecast in every round."""
_REPLAY_FACTOR: Final = 1.5
"""A group does not pause its rounds for a download, so their means add to it."""


@dataclass(frozen=True, slots=True)
class Group:
    """Machines that train together."""

    costs: tuple[Cost, ...]
    link_s: float = 0.0
    """The time of one average."""

    def setup(self, budget: Budget) -> Setup:
        return best_setup(budget, self.costs, self.link_s if len(self.costs) > 1 else 0.0)

    def seconds(self, budget: Budget, samples: float) -> float:
        setup = self.setup(budget)
        return samples * setup.round_s / sum(setup.targets)


@dataclass(frozen=True, slots=True)
class Joiner:
    cost: Cost
    download_s: float
    """For one state, if nobody else is downloading."""
    exchange_s: float
    """For one average in a very large group. A pair needs half of it."""


def trainers_needed(budget: Budget, group: Group) -> int:
    """Return how many of the first machines should train: at least `budget.trainers_min`.

    It goes by the time to a given loss, so a group does not gain time at the model's expense.
    """
    count = len(group.costs)
    sizes = {count, *(max(size, budget.trainers_min) for size in _SIZES)}
    setups = {n: Group(group.costs[:n], group.link_s).setup(budget) for n in sizes if n <= count}
    options = (Arrangement(None, n, 1 / setup.useful_samples_per_s) for n, setup in setups.items())
    return best_arrangement(options).trainers


def grown(group: Group, joiners: Sequence[Joiner]) -> Group:
    """Return the group with these machines. Its slowest link sets the time of an average."""
    costs = (*group.costs, *(joiner.cost for joiner in joiners))
    exchange_s = max((joiner.exchange_s for joiner in joiners), default=0.0)
    return Group(costs, max(group.link_s, exchange_s * (1 - 1 / len(costs))))


def seconds_left(
    budget: Budget, samples: float, group: Group, joiners: Sequence[Joiner] = ()
) -> float:
    """Return the time of the remaining samples, if these machines begin their downloads now."""
    present_s = group.seconds(budget, samples)
    if not joiners:
        return present_s + group.link_s
    later = grown(group, joiners)
    download_s = sum(joiner.download_s for joiner in joiners)
    ready_s = download_s * (_REPLAY_FACTOR if len(group.costs) > 1 else 1.0) + later.link_s
    last = later if ready_s < present_s else group  # no training overlaps its last average
    return seconds_with_joiner(present_s, later.seconds(budget, samples), ready_s) + last.link_s


def joining_saves(
    budget: Budget, samples: float, group: Group, joiner: Joiner, earlier: Sequence[Joiner] = ()
) -> float:
    """Return the share of the remaining time that a machine saves after `earlier` ones.

    That is 0 on a tie, and if the planner would not keep it.
    """
    later = grown(group, (*earlier, joiner))
    fastest = tuple(sorted(later.costs, key=lambda cost: cost.sample_s))
    needed = trainers_needed(budget, Group(fastest, later.link_s))
    if sum(cost.sample_s <= joiner.cost.sample_s for cost in fastest) > needed:
        return 0.0
    without_s = seconds_left(budget, samples, group, earlier)
    return saved_share(without_s, seconds_left(budget, samples, group, (*earlier, joiner)))
