"""Choose batch sizes, round length and outer rates for the machines of a run.

Larger batches and longer rounds raise the throughput, but each sample teaches less. `best_setup`
maximizes the product of the two. docs/results.md has the measurements behind the constants.

Peers must get identical results, so only exactly rounded operations are used: no `sum` of floats,
powers or logarithms. For the same reason, changed constants need a new recipe name.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.learning.recipes import RECIPES as RECIPES
from murmura.protocols.learning.recipes import Recipe as Recipe

OVERLAP_MAX: Final = 0.5
"""The share of a round that may be trained while the previous average is in transit."""
ROUNDS_MIN: Final = 8
_OVERLAP_COST: Final = 0.25
"""Overlapped communication still costs this share of its time, in CPU and stale gradients."""
ALONE_S: Final = 10.0
"""The round of a peer that is alone, which is how long a joining peer waits."""
_ALONE_HOST_SHARE: Final = 0.03
"""With a large model, that round is longer, so that its outer step takes at most this share."""
_RATE_MAX: Final = 1.5
"""At 2, peers that converge within a round would oscillate."""
_FITTED_ROUNDS: Final = 128.0
_CROWD_MOMENTUM: Final = 0.65
"""More would oscillate together with the inner momentum, so a large group raises its rate first."""
_GROWTHS: Final = (1, 1.5, 2, 3, 4, 6, 8, 12, 16, 32, 64)
_LOCAL_STEPS: Final = (1, 2, 3, 4, 6, 8, 12, 16, 24, 32, 48, 64, 96, 128, 256, 512, 1024, 4096)


@dataclass(frozen=True, slots=True)
class Budget:
    """The work of a run: `steps` global batches."""

    steps: int
    batch: int
    recipe: Recipe
    spares: bool = False
    trainers_min: int = 1
    """With `spares`, the members that the owner has asked for or expects."""

    @property
    def samples(self) -> int:
        return self.steps * self.batch


@dataclass(frozen=True, slots=True)
class Cost:
    """The speed of one machine."""

    sample_s: float
    overhead_s: float = 0.0

    def step_s(self, batch: int) -> float:
        return self.overhead_s + batch * self.sample_s

    def scaled_to(self, sample_s: float) -> Cost:
        """Return the cost of a similar machine with another speed."""
        return Cost(sample_s, self.overhead_s * sample_s / self.sample_s)


@dataclass(frozen=True, slots=True)
class Setup:
    """One way to run a round; the tuples have an item for each machine."""

    batches: tuple[int, ...]
    targets: tuple[int, ...]
    """Samples per round."""
    compute_s: float
    round_s: float
    efficiency: float
    """The sample efficiency, relative to one machine with the run's own batch size."""
    overlap: float = 0.0
    """The share of a round that is trained before the previous average arrives."""

    @property
    def useful_samples_per_s(self) -> float:
        return self.efficiency * sum(self.targets) / self.round_s


@functools.lru_cache(maxsize=64)
def best_setup(budget: Budget, costs: tuple[Cost, ...], link_s: float) -> Setup:
    """Return the setup that reaches a given loss soonest, if averaging takes `link_s`."""
    if len(costs) == 1:
        steps = min(int(ALONE_S / costs[0].step_s(budget.batch)), budget.steps // (8 * ROUNDS_MIN))
        return _setup(budget, costs, (budget.batch,), max(1, steps), 0.0)
    speed = math.fsum(1 / cost.sample_s for cost in costs)
    exact = [budget.batch / cost.sample_s / speed for cost in costs]
    splits = (tuple(min(budget.batch, max(1, round(g * b))) for b in exact) for g in _GROWTHS)
    return _climb(_climb(_lengths(budget, costs, split, link_s)) for split in dict.fromkeys(splits))


def _lengths(
    budget: Budget, costs: Sequence[Cost], batches: tuple[int, ...], link_s: float
) -> Iterator[Setup]:
    longest = max(1, budget.samples // (ROUNDS_MIN * sum(batches)))
    least = budget.recipe.local_steps_min
    for steps in dict.fromkeys(min(max(steps, least), longest) for steps in _LOCAL_STEPS):
        yield _setup(budget, costs, batches, steps, link_s)


def _climb(setups: Iterator[Setup]) -> Setup:
    """Return the best of a series that rises and then falls, apart from rounding."""
    best = next(setups)
    worse = 0
    for setup in setups:
        if setup.useful_samples_per_s > best.useful_samples_per_s:
            best = setup
            worse = 0
        elif (worse := worse + 1) > 1:
            break
    return best


def _setup(
    budget: Budget, costs: Sequence[Cost], batches: tuple[int, ...], steps: int, link_s: float
) -> Setup:
    """The member with the largest batch takes `steps`; the others take as many as fit that time."""
    steps_s = [cost.step_s(batch) for cost, batch in zip(costs, batches, strict=True)]
    largest = max(batches)
    pace_s = steps * min(s for s, batch in zip(steps_s, batches, strict=True) if batch == largest)
    counts = [max(1, round(pace_s / step_s)) for step_s in steps_s]
    targets = tuple(count * batch for count, batch in zip(counts, batches, strict=True))
    compute_s = max(count * step_s for count, step_s in zip(counts, steps_s, strict=True))
    hidden_s = (1 - _OVERLAP_COST) * min(link_s, OVERLAP_MAX * compute_s)
    round_s = compute_s + link_s - hidden_s
    overlap = min(OVERLAP_MAX, link_s / compute_s)
    staleness = budget.recipe.staleness(effective_peers(targets), overlap)
    useful = efficiency(budget, targets, steps) / math.sqrt(staleness)
    return Setup(batches, targets, compute_s, round_s, useful, overlap)


def efficiency(budget: Budget, targets: Sequence[int], steps: int) -> float:
    """Return the sample efficiency if members train `targets` samples in rounds of `steps`."""
    recipe = budget.recipe
    peers = effective_peers(targets)
    rounds = budget.samples / sum(targets)
    # Long runs are limited by the batch size itself rather than by the number of steps.
    needed = max(recipe.steps_needed, 0.05 * budget.steps)
    by_batch = (1 + needed / budget.steps) / (1 + needed / min(budget.steps, rounds * steps))
    return by_batch / (1 + recipe.drift(peers, rounds))


def alone_stretch(setup: Setup, host_s: float) -> int:
    """Return the factor on a lone peer's round, if its outer step blocks training for `host_s`."""
    wanted_s = host_s / _ALONE_HOST_SHARE
    return math.ceil(wanted_s / setup.compute_s) if wanted_s > ALONE_S else 1


def effective_peers(samples: Sequence[int]) -> float:
    """Return the number of equal peers whose average has as little noise as this weighted one."""
    return max(1.0, sum(samples) * sum(samples) / max(1, sum(n * n for n in samples)))


def lr_scale(budget: Budget, setup: Setup) -> float:
    """Return the factor on the inner learning rate for the members' smaller batches.

    A large group can afford more, because its average removes the noise of the larger steps.
    """
    if not budget.recipe.has_momentum:
        return 1.0
    weighted = sum(b * n for b, n in zip(setup.batches, setup.targets, strict=True))
    boost = _inner_boost(budget.recipe, effective_peers(setup.targets))
    return boost * math.sqrt(math.sqrt(weighted / sum(setup.targets) / budget.batch))


def _inner_boost(recipe: Recipe, peers: float) -> float:
    crowding = recipe.crowding(peers)
    return math.sqrt(crowding * math.sqrt(crowding))


def outer_rates(
    recipe: Recipe, samples: Sequence[int], rounds: float = _FITTED_ROUNDS, overlap: float = 0.0
) -> OuterRates:
    """Averaging M noisy outer gradients shrinks them by up to sqrt(M), which this compensates."""
    peers = effective_peers(samples)
    if peers > recipe.small_group:
        return _crowd_rates(recipe, peers, rounds, overlap)
    gain = math.sqrt(peers)
    if recipe.has_momentum:
        return OuterRates(1.0, 1 - 1 / gain)
    return OuterRates(min(_RATE_MAX, math.sqrt(gain)), 0.0)


def _crowd_rates(recipe: Recipe, peers: float, rounds: float, overlap: float) -> OuterRates:
    """The gain grows more slowly than in a small group, most of all in a run of few rounds."""
    crowding = recipe.crowding(peers)
    growth = 1 + (math.sqrt(crowding) - 1) * math.sqrt(rounds / _FITTED_ROUNDS)
    gain = math.sqrt(recipe.small_group) * min(crowding, growth) / recipe.staleness(peers, overlap)
    rate = min(_RATE_MAX, max(1.0, gain * (1 - _CROWD_MOMENTUM)))
    damping = 1.0 if recipe.mean_shrinks else _inner_boost(recipe, peers)
    return OuterRates(rate / damping, 1 - rate / gain)
