"""The interface of outer methods: what a peer sends in a round, and what the mean does to the shared state.

Shared state is float32 on the CPU and changes elementwise, so that peers that take the same means
have the same bits. All methods run on the compute thread, on one fragment at a time.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping

import torch
from torch import Tensor

from murmura.protocols.collective.plan import OuterRates
from murmura.protocols.collective.settings import CollectiveSpec
from murmura.swarm.collective.layout import Fragments, Layout
from murmura.swarm.hosting.finite import require_finite


class OuterMethod(ABC):
    """A subclass implements `step`, and may override `vectors`, `propose` and `settle`.

    Args:
      parameters: (n,), those that all peers start with; copied.
    """

    def __init__(self, spec: CollectiveSpec, fragments: Fragments, parameters: Tensor) -> None:
        self.fragments = fragments
        self._spec = spec
        self.parameters = parameters.detach().to("cpu", torch.float32, copy=True)  # (n,)
        self._statistics: Tensor | None = None

    def vectors(self) -> dict[str, Tensor]:
        """Return the shared state itself, (n,) each. It is checkpointed and sent to joining peers."""
        return {"parameters": self.parameters}

    def propose(self, fragment: int, gradient: Tensor) -> Tensor:
        """Return what to send for an outer gradient (size,), which must not be modified.

        The round may fail, so state such as error feedback must not change before `settle`.
        """
        return gradient

    def settle(self, fragment: int, proposal: Tensor) -> None:  # noqa: B027 - optional
        """Called once a proposal is known to be part of the shared state."""

    @abstractmethod
    def step(
        self, fragment: int, mean: Tensor, *, last: bool = False, rates: OuterRates | None = None
    ) -> None:
        """Apply the weighted mean of the proposals, (size,), to the shared state.

        Args:
          last: this is the run's final round.
          rates: chosen for this round; None takes those of the run file.
        Raises:
          NonFiniteError: the result is not finite, and nothing has changed.
        """

    def has_statistics(self, names: Collection[str], layout: Layout) -> None:
        """These tensors are running statistics: they become the peers' mean, without rate or momentum."""
        self._statistics = torch.zeros_like(self.parameters, dtype=torch.bool)  # (n,)
        for piece in layout.pieces:
            self._statistics[piece.start : piece.end] = piece.name in names

    @torch.no_grad()
    def difference(self, local: Tensor, fragment: int) -> Tensor:
        """Return the outer gradient: how far a peer's own parameters (n,) have come, outer minus local, (size,).

        Raises NonFiniteError.
        """
        read = self.fragments.read
        difference = read(self.parameters, fragment) - read(local, fragment).cpu()
        require_finite(difference)
        return difference

    @torch.no_grad()
    def mix_into(self, local: Tensor, fragment: int, *, kept: float) -> None:
        """Set a fragment of a peer's own parameters (n,) to `kept` of themselves and the rest of the outer ones."""
        outer = self.fragments.read(self.parameters, fragment).to(local.device)
        if kept:
            outer = outer.lerp(self.fragments.read(local, fragment), kept)
        self.fragments.scatter(outer, fragment, local)

    @torch.no_grad()
    def adopt(
        self,
        fragment: int,
        state: Mapping[str, Tensor],
        local: Tensor,
        *,
        counted: Tensor | None = None,
    ) -> None:
        """Take a member's outer state of a fragment for ours. What this peer has learned since its last average stays: its own
        parameters (n,) move by as much as the outer ones.

        Args:
          counted: an outer gradient of ours (size,) that the state has in it already, so that it must not be in our next one.
        Raises:
          NonFiniteError: the outcome is not finite, and nothing has changed.
        """
        fragments = self.fragments
        moved = state["parameters"] - fragments.gather(self.parameters, fragment)
        if counted is not None:
            moved += counted
        own = fragments.gather(local, fragment).add_(moved.to(local.device))
        require_finite(own, *(state[name] for name in self.vectors()))
        for name, vector in self.vectors().items():
            fragments.scatter(state[name], fragment, vector)
        fragments.scatter(own, fragment, local)

    def state(self, fragment: int) -> dict[str, Tensor]:
        """Return a copy of what `adopt` takes."""
        return {name: self.fragments.gather(v, fragment) for name, v in self.vectors().items()}
