"""What rounds and joining cost a peer's host, for forecasts. Does not import torch."""

from __future__ import annotations

from typing import Final

from murmura.protocols.collective.settings import CollectiveSpec
from murmura.protocols.run import RunSpec
from murmura.swarm.whole_model.forecast import trained_numbers

BLOCKING_S_PER_100M: Final = 0.5
"""CPU seconds per round and 100M trained parameters, during which the peer does not train."""
CODEC_S_PER_100M: Final = 1.1
"""The same for the codec thread, which works while chunks are in transit."""
_STATE_BYTES: Final = {"diloco": 8}
"""Per parameter, with the outer momentum. Other methods are assumed to share only the parameters."""


def blocking_seconds(run: RunSpec) -> float:
    """Return how long one average of the whole model stops training, also on a peer that is alone."""
    return BLOCKING_S_PER_100M * trained_numbers(run) / 1e8


def codec_seconds(run: RunSpec, nodes: int) -> float:
    """Return the time to encode, check and decode it, which no link can shorten."""
    is_encoded = nodes > 1 and not run.settings(CollectiveSpec).traits.gathers
    return is_encoded * CODEC_S_PER_100M * trained_numbers(run) / 1e8


def join_seconds(
    run: RunSpec, *, mean_bytes: float, round_s: float, download_bytes_s: float
) -> float | None:
    """Return the time from a loaded model to the first step; None if rounds pass too quickly.

    A joining peer downloads one outer state, replays the rounds that pass meanwhile, and then waits
    for the next round.
    """
    if download_bytes_s <= 0:
        return None
    replay_s = mean_bytes / download_bytes_s + blocking_seconds(run)
    if replay_s >= round_s:
        return None
    state_bytes = _STATE_BYTES.get(run.settings(CollectiveSpec).method, 4) * trained_numbers(run)
    return state_bytes / download_bytes_s / (1 - replay_s / round_s) + round_s / 2
