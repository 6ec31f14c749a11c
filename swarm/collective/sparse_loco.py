"""SparseLoCo (Sarfi et al. 2025, arXiv:2508.15706): top-k updates in 2 bits, with error feedback.

What a peer does not send stays in its residual, which also takes the place of outer momentum.
As in the authors' implementation (Templar), a value is averaged over the peers that sent it.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.averaging.sparse import TopK
from murmura.swarm.collective.layout import Fragments
from murmura.swarm.collective.method import OuterMethod
from murmura.swarm.hosting.flat import zeros_like
from murmura.swarm.hosting.progress import advance


class SparseLoCo(OuterMethod):
    codec: TopK = TopK()
    decay = 0.88
    """Of the residual, per round. The paper's 0.95 is for runs of thousands of rounds."""

    def __init__(self, spec: CollectiveSpec, fragments: Fragments, parameters: Tensor) -> None:
        super().__init__(spec, fragments, parameters)
        self.residual = zeros_like(self.parameters)
        self._gradients: dict[int, Tensor] = {}

    def private(self) -> dict[str, Tensor]:
        return {"residual": self.residual}

    def propose(self, fragment: int, gradient: Tensor) -> Tensor:
        self._gradients[fragment] = gradient
        proposal = torch.empty_like(gradient)
        for span in self.fragments.spans(fragment):
            proposal[span] = self.codec.rounded(self._owed(fragment, span))
        return proposal

    def combine(self, proposals: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """Average over the senders. One with less than an equal weight still counts less.

        M peers send up to M times as many values as one. Dividing by the root of M keeps the result
        as long as one proposal, which the defences and `plain_rate` expect.
        """
        rows, shares = torch.stack(list(proposals)), torch.tensor(weights)
        senders = (shares @ (rows != 0).float()).clamp_(min=1 / len(rows))
        return (shares @ rows).div_(senders).mul_(shares.norm())

    def settle(self, fragment: int, proposal: Tensor) -> None:
        for span in self.fragments.spans(fragment):
            unsent = self._owed(fragment, span).sub_(proposal[span])
            self.fragments.scatter(unsent, fragment, self.residual, span)
        del self._gradients[fragment]

    def step(
        self, fragment: int, mean: Tensor, *, last: bool = False, rates: OuterRates | None = None
    ) -> None:
        self.descend(fragment, mean, 1.0 if last else self.plain_rate(rates))

    def _owed(self, fragment: int, span: slice) -> Tensor:
        advance()
        residual = self.fragments.read(self.residual, fragment, span)
        return self._gradients[fragment][span].add(residual, alpha=self.decay)
