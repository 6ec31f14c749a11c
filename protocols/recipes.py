"""What sharing a run costs in sample efficiency. docs/scaling.md has the measurements.

Collective peers derive identical plans from these constants, so a change needs a new recipe name.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """How one kind of training responds to being shared."""

    steps_needed: float
    """With this many optimizer steps in total, sample efficiency is half of its limit."""
    rounds_needed: float
    """The same for the number of rounds of a large group."""
    peer_cost: float
    """The further loss for each added peer."""
    local_steps_min: int
    has_momentum: bool
    """Outer momentum helps training from scratch, but overshoots in fine-tuning."""

    def drift(self, peers: float, rounds: float) -> float:
        """Return the share of further samples that peers need if they average `rounds` times."""
        return (1 - 1 / peers) * self.rounds_needed / rounds + self.peer_cost * (peers - 1)


RECIPES: Final = {
    "pretraining": Recipe(
        steps_needed=250, rounds_needed=25, peer_cost=0.06, local_steps_min=8, has_momentum=True
    ),
    "fine-tuning": Recipe(
        steps_needed=40, rounds_needed=4, peer_cost=0.06, local_steps_min=1, has_momentum=False
    ),
}


def recipe_name(*, pretrained: bool) -> str:
    return "fine-tuning" if pretrained else "pretraining"
