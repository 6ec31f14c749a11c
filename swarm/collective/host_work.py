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


def blocking_seconds(run: RunSpec) -> float:
    """Return how long one average of the whole model stops training, also on a peer that is alone."""
    return BLOCKING_S_PER_100M * trained_numbers(run) / 1e8


def codec_seconds(run: RunSpec, nodes: int) -> float:
    """Return the time to encode, check and decode it, which no link can shorten."""
    is_encoded = nodes > 1 and not run.settings(CollectiveSpec).traits.gathers
    return is_encoded * CODEC_S_PER_100M * trained_numbers(run) / 1e8


def state_bytes(run: RunSpec, members: int = 1) -> int:
    """Return what a joining peer downloads. Other methods are assumed to share only the parameters."""
    spec = run.settings(CollectiveSpec)
    vectors = 2 if spec.method == "diloco" and spec.uses_momentum(members) else 1
    return 4 * vectors * trained_numbers(run)


def join_seconds(
    run: RunSpec, members: int, *, mean_bytes: float, round_s: float, download_bytes_s: float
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
    return state_bytes(run, members) / download_bytes_s / (1 - replay_s / round_s) + round_s / 2
