"""The time of a verified round over a plain one: eight peers with real transports, 5M parameters."""

from __future__ import annotations

import contextlib
import statistics
from collections.abc import Callable
from typing import Any, Final

from benchmarks.averaging.cases import Case
from benchmarks.averaging.sides import Ours, measure

CASE: Final = Case(peers=8, megabytes=20)
TURNS: Final = 5
ROUNDS: Final = 3
"""Of each side in a turn, after one that counts for nothing."""
_ERROR_MAX: Final = 1e-4


def overhead() -> dict[str, float]:
    """Return the seconds of a round at its slowest peer, plain and verified, and what all peers compute in it. Medians of the turns."""
    with contextlib.ExitStack() as stack:
        sides = [Ours(stack, CASE, "float32", verified=verified) for verified in (False, True)]
        turns = [[_measured(side, turn) for side in sides] for turn in range(TURNS)]

    def median(of: Callable[[dict[str, Any], dict[str, Any]], float]) -> float:
        return round(statistics.median(of(*turn) for turn in turns), 3)

    return {
        "plain_round_seconds": median(lambda plain, _: plain["seconds"]),
        "verified_round_seconds": median(lambda _, verified: verified["seconds"]),
        "overhead_ratio": median(lambda plain, verified: verified["seconds"] / plain["seconds"]),
        "overhead_cpu_ratio": median(
            lambda plain, verified: verified["cpu_seconds"] / plain["cpu_seconds"]
        ),
    }


def _measured(side: Ours, turn: int) -> dict[str, Any]:
    return measure(side, CASE, ROUNDS, error_max=_ERROR_MAX, warm=1, before=turn * (ROUNDS + 1))
