"""Sizes a whole model's microbatches on a GPU: by estimate at first, then by measured peaks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from murmura.protocols.run.model import Transformer
from murmura.swarm.inputs.models import footprint

_TELLING_SHARE: Final = 0.25
"""In a microbatch that takes less of the budget, fixed costs distort the measurement."""
_FEW_TOKENS: Final = 128
"""Below this, launches and reading the weights cost more than recomputing a larger microbatch."""
_RECOMPUTED_TOKENS_MAX: Final = 1024
_RATIO_MIN: Final = 0.5
_MEASUREMENTS: Final = 64


class GpuBudget:
    """Pure arithmetic. Budgets are in the estimate's bytes, in which a model chooses its savings.

    Args:
      fastest_tokens: the microbatch for a budget, if each pass has a large fixed cost.
    """

    def __init__(
        self,
        model: Transformer,
        *,
        is_mixed: bool,
        is_lean: bool = False,
        fastest_tokens: Callable[[int], int] | None = None,
    ) -> None:
        self._fastest_tokens = fastest_tokens
        self._is_lean = is_lean
        self._model = model
        self._cut = footprint.whole(model)
        activations = footprint.Activations.of(model, self._cut)
        self._activations = activations.in_mixed_precision() if is_mixed else activations
        self._ratios: deque[float] = deque(maxlen=_MEASUREMENTS)
        """Of measured to estimated sizes."""
        self.free_bytes = 0
        """Beside the weights, their gradient and the optimizer's state."""

    @property
    def budget(self) -> int:
        room = footprint.gpu_activation_bytes(
            self._model, self._cut, self.free_bytes, is_lean=self._is_lean
        )
        return int(room / max(self._ratios, default=1.0))

    @property
    def tokens_max(self) -> int:
        budget = self.budget
        if self._fastest_tokens:
            return self._fastest_tokens(budget)
        if (plain := self._activations.tokens_within(budget)) >= _FEW_TOKENS:
            return plain
        sizes = range(_RECOMPUTED_TOKENS_MAX, _FEW_TOKENS, -_FEW_TOKENS // 2)
        return next((n for n in sizes if self._activations.size_within(n, 0) <= budget), plain)

    def observe(self, tokens: int, peak_bytes: int) -> None:
        """Learn from a step whose largest microbatch had this many tokens."""
        savings = self._activations.savings(tokens, self.budget, on_cpu=False)
        estimate = self._activations.size(tokens, savings)
        fixed = footprint.gpu_working_bytes(self._model, self._cut, is_lean=self._is_lean)
        measured = peak_bytes - fixed
        if estimate and max(estimate, measured) >= _TELLING_SHARE * self.budget:
            self._ratios.append(max(_RATIO_MIN, measured / estimate))
