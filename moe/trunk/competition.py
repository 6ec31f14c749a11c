"""CompeteSMoE (arXiv:2402.02526, revised as arXiv:2505.13380) with bounded traffic.

In a competition, the experts with the strongest responses to an input win it, and the gate learns
to predict them. Affinity, weights and losses follow the revised version. The differences are:

- The paper sends a whole batch to all experts on a few scheduled steps. Here a few rows of every
  batch go to the gate's k choices and to a few random challengers. Traffic has no peaks and does
  not grow with the grid, and there is no schedule or warmup to keep in a checkpoint.
- Both softmaxes of the distillation loss cover the candidates that answered, not all experts.
- Only winners get a backward call, so the load-balancing loss applies to the gate's scores and
  never to the affinities.

Letters: G groups of rows that are routed together, N experts in the beam, P pairs of a group and
an expert that answered it, E elements of a group.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import torch
import torch.nn.functional as F
from torch import Tensor

WINNERS_WEIGHT: Final = 0.1
"""Weight of the distillation error on the winners alone, relative to that on all candidates."""
DIVERSITY_WEIGHT: Final = 0.5
"""Weight of the diversity loss, relative to the distillation loss."""


@dataclass(frozen=True, slots=True)
class Responses:
    """Expert outputs, one per pair of a group and an expert."""

    groups: Tensor
    """(P,) int64"""
    columns: Tensor
    """(P,) int64, the experts' columns in the scores."""
    y: Tensor
    """(P, E)"""

    def affinities(self, like: Tensor) -> Tensor:
        """Return the mean softplus of each output, (G, N), with -inf where there is none."""
        affinity = F.softplus(self.y).mean(dim=1).to(like.dtype)
        return torch.full_like(like, -torch.inf).index_put((self.groups, self.columns), affinity)


@dataclass(frozen=True, slots=True)
class Competition:
    """The size of a layer's competitions.

    Args:
      share: Fraction of a batch's groups that compete.
      challengers: Experts that such a group is sent to, in addition to the gate's k choices.
    """

    share: float
    challengers: int

    def __post_init__(self) -> None:
        if not 0.0 < self.share <= 1.0:
            raise ValueError(f"compete_share must be above 0 and at most 1, not {self.share}")
        if self.challengers < 1:
            raise ValueError(f"compete_challengers must be at least 1, not {self.challengers}")

    def sample(self, scores: Tensor, k: int, generator: torch.Generator | None) -> Tensor:
        """Return the candidates of at most ceil(share * G) random groups, as a (G, N) mask."""
        total, experts = scores.shape
        # Stochastic rounding keeps the share right for a batch of a few groups.
        rounding = float(torch.rand((), generator=generator))
        count = min(total, int(self.share * total + rounding))
        groups = torch.randperm(total, generator=generator)[:count].to(scores.device)
        priority = torch.rand(count, experts, generator=generator).to(scores.device)
        priority.scatter_(1, scores[groups].topk(min(k, experts), dim=1).indices, torch.inf)
        columns = priority.topk(min(k + self.challengers, experts), dim=1).indices
        candidates = torch.zeros_like(scores, dtype=torch.bool)
        candidates[groups[:, None], columns] = True
        return candidates


class Contest:
    """The competition of one batch, decided by the responses that arrived.

    Args:
      scores: The gate's, (G, N).
      candidates: From `Competition.sample`, with at least one competing group.
      responses: At least one for every group, and at most k for a group that does not compete.
    """

    def __init__(self, scores: Tensor, candidates: Tensor, responses: Responses, k: int) -> None:
        self._scores = scores
        self._competing = candidates.any(dim=1)  # (G,)
        self._affinities = responses.affinities(scores).detach()  # (G, N)
        self._answered = self._affinities > -torch.inf
        best = self._affinities.topk(min(k, scores.shape[1]), dim=1).indices
        self.used = torch.zeros_like(candidates).scatter(1, best, True) & self._answered
        """(G, N) bool: the winners, and all responses to the groups that do not compete."""

    def weights(self, routed: Tensor, used: Responses) -> Tensor:
        """Replace the gate's weights (G, N) of competing groups by their winners' affinities, normalized."""
        affinities = used.affinities(routed).clamp(min=torch.finfo(routed.dtype).tiny) * self.used
        won = affinities / affinities.sum(dim=1, keepdim=True)
        return torch.where(self._competing[:, None], won, routed)

    def loss(self, used: Responses) -> Tensor:
        """Return the distillation loss, which trains the gate, plus the experts' diversity loss."""
        return self._distillation() + DIVERSITY_WEIGHT * self._diversity(used)

    def _distillation(self) -> Tensor:
        """Return the mean squared error between the gate's policy and the competition's."""
        answered = self._answered[self._competing]
        winners = self.used[self._competing]
        predicted = self._scores[self._competing].masked_fill(~answered, -torch.inf).softmax(dim=1)
        errors = (predicted - self._affinities[self._competing].softmax(dim=1)).square()
        return errors[answered].mean() + WINNERS_WEIGHT * errors[winners].mean()

    def _diversity(self, used: Responses) -> Tensor:
        """Return the mean cosine between the outputs of two winners of the same group."""
        won = self._competing[used.groups]
        unit = F.normalize(used.y[won], dim=1)
        sums = unit.new_zeros(len(self.used), unit.shape[1]).index_add(0, used.groups[won], unit)
        counts = self.used[self._competing].sum(dim=1)
        pairs = (counts * (counts - 1)).sum().clamp(min=1)
        # The squared norm of a sum has the product of every ordered pair, and each square.
        return (sums.square().sum() - unit.square().sum()) / pairs
