"""The one rule that decides which machines train, and which are spares.

A mode lists the ways in which the machines could be arranged, each with the time that the rest of the
run would take. Running members use measured speeds, and `plan` and `join` use stated ones.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Generic, TypeVar

TIE_SHARE: Final = 0.05
"""Times within this share of each other count as equal, because no forecast is more exact."""
_PAUSE_FACTOR: Final = 2.0
"""A change must save this many times the pause that it causes."""

Layout = TypeVar("Layout")


@dataclass(frozen=True, slots=True)
class Arrangement(Generic[Layout]):
    """One way to use the machines. Those that do not train are spares."""

    layout: Layout
    """The mode's description of who does what."""
    trainers: int
    seconds: float
    """Until the run ends, without the pause."""
    pause_s: float = 0.0
    """How long training stands still to reach this arrangement from the present one."""

    @property
    def cautious_s(self) -> float:
        return self.seconds + _PAUSE_FACTOR * self.pause_s


def best_arrangement(options: Iterable[Arrangement[Layout]]) -> Arrangement[Layout]:
    """Return the arrangement that ends soonest. On a tie, that is the one with the fewest trainers."""
    ranked = sorted(options, key=lambda option: (option.trainers, option.cautious_s))
    soonest_s = min(option.cautious_s for option in ranked)
    return next(option for option in ranked if (1 - TIE_SHARE) * option.cautious_s <= soonest_s)


def saved_share(present_s: float, changed_s: float) -> float:
    """Return the share of the remaining time that a change saves; 0 on a tie."""
    share = 1 - changed_s / present_s if present_s else 0.0
    return share if share > TIE_SHARE else 0.0


def seconds_with_joiner(present_s: float, grown_s: float, ready_s: float) -> float:
    """Return the time that remains if a group grows after `ready_s`, and trains as it is until then.

    Args:
      present_s, grown_s: The time that each group would take for all the remaining work.
    """
    return ready_s + grown_s * (1 - ready_s / present_s) if ready_s < present_s else present_s
