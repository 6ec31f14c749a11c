"""Log probabilities of tokens under the model's own distribution, before any sampling setting."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

import torch
from torch import Tensor

_IMPOSSIBLE: Final = -9999.0
"""OpenAI's value, since JSON has no infinity."""


class Score(NamedTuple):
    token: int
    logprob: float
    top: tuple[tuple[int, float], ...]
    """The likeliest tokens at its position, in descending order."""


def scores_of(logits: Tensor, tokens: Sequence[int], top: int) -> list[Score]:
    """Score each token with its row of the logits (len(tokens), vocabulary)."""
    logprobs = logits.float().nan_to_num().log_softmax(-1).clamp_(min=_IMPOSSIBLE)
    chosen = logprobs.gather(1, torch.tensor(tokens, device=logits.device)[:, None])[:, 0]
    values, indices = logprobs.topk(min(top, logprobs.size(1)))
    rows = zip(tokens, chosen.tolist(), indices.tolist(), values.tolist(), strict=True)
    return [
        Score(token, value, tuple(zip(ids, best, strict=True))) for token, value, ids, best in rows
    ]
