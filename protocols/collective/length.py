"""Proposes a longer run when many more members train it than it was sized for."""

from __future__ import annotations

import bisect
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

from murmura.protocols.collective.plan import Plan
from murmura.protocols.collective.recipe import Budget, effective_peers, efficiency
from murmura.protocols.collective.settings import CollectiveSpec, budget_of
from murmura.protocols.learning.recipes import PASSES_MAX
from murmura.protocols.run import RunSpec

_FEW_PEERS: Final = 8
_GROWTH_MIN: Final = 1.25
"""A smaller extension is within the error of the forecast."""
_GROWTH_MAX: Final = 16


def length_advice(run: RunSpec, plan: Plan) -> Iterator[str]:
    """Yield at most one sentence. Fine-tuning gets none, because further passes would overfit."""
    budget = budget_of(run)
    if not (run.security.owner_key and budget.recipe.has_momentum):
        return
    spec = run.settings(CollectiveSpec)
    expected = max(spec.expected_peers, spec.peers_to_start)
    original = run.amendment.original_steps if run.amendment else budget.steps
    steps = steps_needed(replace(budget, steps=min(original, budget.steps)), plan, expected)
    if steps < _GROWTH_MIN * budget.steps:
        return
    sequences, _ = run.data.pass_size(run.model.context)
    rounded = round(steps, 2 - len(str(steps)))
    remedy = f"`murmura amend --steps {rounded}`"
    if 0 < PASSES_MAX * sequences < steps * budget.batch:
        remedy = f"more text and `murmura amend --steps {rounded} --data PATH`"
    yield (
        f"{len(plan.shares)} members train a run that was sized for {expected}, so it will end"
        f" sooner but at a higher loss; the owner can make up for that with {remedy}"
    )


def steps_needed(budget: Budget, plan: Plan, expected: int) -> int:
    """Return the length in which the plan's members learn what `expected` would in the rest of a run."""
    targets = [share.target for share in plan.shares]
    peers = effective_peers(targets)
    if plan.stretch > 1 or peers <= _FEW_PEERS or peers < 2 * expected:
        return budget.steps
    local_steps = max(-(-share.target // share.batch) for share in plan.shares)

    def learned(steps: int, group: list[int]) -> float:
        planned = efficiency(replace(budget, steps=steps), group, local_steps)
        return (steps - plan.version) * planned * budget.recipe.calibration(effective_peers(group))

    wanted = learned(budget.steps, sorted(targets)[-expected:])
    if wanted <= 0:
        return budget.steps
    lengths = range(budget.steps, _GROWTH_MAX * budget.steps)
    return lengths.start + bisect.bisect_left(lengths, wanted, key=lambda n: learned(n, targets))
