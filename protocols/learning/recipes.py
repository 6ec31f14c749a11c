"""What sharing a run costs in sample efficiency. docs/results.md has the measurements.

Collective peers derive identical plans from these constants, so a change needs a new recipe name.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Final

PASSES_MAX: Final = 4
"""Further passes over the same data teach less and less."""
_CALIBRATION_EXPONENT: Final = -0.25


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
    small_group: float = math.inf
    """Larger groups take higher inner rates and less outer momentum."""
    costly_peers: float = math.inf
    """Further peers add no `peer_cost`, but need more rounds."""
    mean_shrinks: bool = True
    """False if the outer method's result is as long as one proposal, however many there are."""

    def crowding(self, peers: float) -> float:
        """Return how much less noise the mean of these peers has than that of a small group."""
        return math.sqrt(max(1.0, peers / self.small_group))

    def staleness(self, peers: float, overlap: float) -> float:
        """Return by how much the outer step must shrink if this share of a round precedes it."""
        return 1 + 2 * overlap * (1 - 1 / self.crowding(peers))

    def calibration(self, peers: float) -> float:
        """Return the share of its planned efficiency that a group reaches in measurements.

        Only forecasts for people apply it, so it may change without a new recipe name.
        """
        return float(self.crowding(peers) ** _CALIBRATION_EXPONENT)

    def drift(self, peers: float, rounds: float) -> float:
        """Return the share of further samples that peers need if they average `rounds` times."""
        by_rounds = (1 - 1 / peers) * self.rounds_needed / rounds
        by_peers = self.peer_cost * (min(peers, self.costly_peers) - 1)
        return self.crowding(peers) * by_rounds + by_peers


MUON_PRETRAINING: Final = "muon-pretraining"
"""For collective runs. It was fitted with Muon, which tolerates high rates on small batches."""
_PRETRAINING: Final = Recipe(
    steps_needed=250, rounds_needed=25, peer_cost=0.06, local_steps_min=8, has_momentum=True
)
RECIPES: Final = {
    "pretraining": _PRETRAINING,
    MUON_PRETRAINING: replace(_PRETRAINING, small_group=8, costly_peers=20),
    "fine-tuning": Recipe(
        steps_needed=40, rounds_needed=4, peer_cost=0.06, local_steps_min=1, has_momentum=False
    ),
}


def recipe_name(*, pretrained: bool) -> str:
    return "fine-tuning" if pretrained else "pretraining"


def collective_recipe(name: str, optimizer: str) -> str:
    """Return the best form of a recipe for a collective run with this kind of optimizer."""
    return MUON_PRETRAINING if (name, optimizer) == ("pretraining", "muon") else name
