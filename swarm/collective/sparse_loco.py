"""SparseLoCo (Sarfi et al. 2025, arXiv:2508.15706): top-k updates in 2 bits, with error feedback.

What a peer does not send stays in its residual, which also takes the place of outer momentum.
"""

from __future__ import annotations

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
    decay = 0.95
    """Of the residual, per round."""
    gain = 1.0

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

    def settle(self, fragment: int, proposal: Tensor) -> None:
        for span in self.fragments.spans(fragment):
            unsent = self._owed(fragment, span).sub_(proposal[span])
            self.fragments.scatter(unsent, fragment, self.residual, span)
        del self._gradients[fragment]

    def step(
        self, fragment: int, mean: Tensor, *, last: bool = False, rates: OuterRates | None = None
    ) -> None:
        self.descend(fragment, mean, 1.0 if last else self.gain * self.plain_rate(rates))

    def _owed(self, fragment: int, span: slice) -> Tensor:
        advance()
        residual = self.fragments.read(self.residual, fragment, span)
        return self._gradients[fragment][span].add(residual, alpha=self.decay)
