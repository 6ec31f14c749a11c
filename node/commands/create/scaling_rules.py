"""The length, batch size and rates for training a transformer from scratch.

They were measured at widths 64 and 128, on a million tokens. Above that they are extrapolated, so
that they meet nanochat's settings at width 768: a Muon rate of 0.02 for 524,288 tokens per step.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Final

from murmura.protocols.learning.recipes import PASSES_MAX as PASSES_MAX

TOKENS_PER_PARAMETER: Final = 20
"""Gives the lowest loss for the compute (arXiv:2203.15556)."""
_WIDTH: Final = 64
_BATCH_TOKENS: Final = 2048
"""The rates below are for this width and batch size."""
_MUON_RATE: Final = 0.02
_ADAMW_RATE: Final = 4e-3
_EXPERT_SCALE: Final = 0.25


@dataclass(frozen=True, slots=True, kw_only=True)
class MuonRates:
    """The keys of `[optimizer]`."""

    lr: float
    embedding_scale: float
    head_scale: float


def batch_tokens(run_tokens: int) -> int:
    """Return a power of two. Long runs follow nanochat's fit to arXiv:2505.13738."""
    tokens = min(1024 * (run_tokens / 1e6) ** 0.75, 2**19 * (run_tokens / 1.3e9) ** 0.383)
    return 1 << max(0, round(math.log2(tokens)))


def context_for(parameters: int) -> int:
    """Small models get short sequences, so that their small batches can still be shared."""
    return max(256, min(2048, batch_tokens(TOKENS_PER_PARAMETER * parameters) // 32))


def muon_rates(width: int, step_tokens: float, *, tied: bool) -> MuonRates:
    """The output layer's rate falls as 1 / width. A tied embedding is an output layer too."""
    narrowing = math.sqrt(min(1.0, _WIDTH / width))
    return MuonRates(
        lr=_MUON_RATE * narrowing * _by_batch(step_tokens),
        embedding_scale=narrowing if tied else 1.0,
        head_scale=narrowing,
    )


def expert_scale(width: int, expert_tokens: float) -> float:
    """Return `optimizer.expert_scale` for this many tokens per expert and step; 0 chooses Muon.

    Per parameter, Muon's time grows with the width, and that of the passes with the tokens.
    """
    if expert_tokens >= width:
        return 0.0
    return _EXPERT_SCALE * math.sqrt(min(1.0, _WIDTH / width))


def adamw_rate(width: int, step_tokens: float) -> float:
    """For pipelines and 8-bit states, which Muon does not support."""
    return _ADAMW_RATE * min(1.0, _WIDTH / width) * _by_batch(step_tokens)


def _by_batch(step_tokens: float) -> float:
    return math.sqrt(math.sqrt(step_tokens / _BATCH_TOKENS))
