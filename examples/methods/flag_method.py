"""The Flag Aggregator (Almasi et al. 2023, arXiv:2302.05865): project the mean on a robust subspace.

The subspace minimizes the sum of its distances to the peers' directions, so updates that agree
with no other are projected away. Adapted: it is fitted to each chunk, has no regularizer
and a quarter as many dimensions as there are peers, and all updates get the median length.
"""

import torch
import torch.nn.functional as F

import murmura

ITERATIONS = 5


class Flag(murmura.OuterMethod):
    def combine(self, proposals, weights):
        rows = torch.stack(proposals)  # (peers, size)
        if len(rows) < 4:  # too few to tell which disagree
            return None
        directions = F.normalize(rows, dim=1)
        trust = torch.ones(len(rows))
        for _ in range(ITERATIONS):  # iteratively reweighted least squares
            basis = torch.linalg.svd(trust[:, None] * directions, full_matrices=False).Vh
            basis = basis[: len(rows) // 4]  # (rank, size)
            explained = (directions @ basis.T).square().sum(1)
            trust = (1 - explained).clamp(min=1e-4) ** -0.25
        mean = rows.norm(dim=1).median() * (torch.tensor(weights) @ directions)
        return basis.T @ (basis @ mean)

    def step(self, fragment, mean, *, last=False, rates=None):
        self.descend(fragment, mean, 1.0 if last else self.plain_rate(rates))


murmura.register_method("flag", Flag)
