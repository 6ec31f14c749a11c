"""When a member keeps a finished model ready for the run's absent owner. No clock and no I/O.

The owner's node sends each member a `Receipt` on contact, and again once it has the result. A member
that finishes without the second one owes the model. It rests meanwhile, with the model only on its
disk, and loads it whenever a connected member needs it. The mode's own catching up then transfers it,
with all its checks.

Invariant: only the holder of the owner key can make a member wait, or end its wait.
"""

from __future__ import annotations

import enum
import math
from dataclasses import dataclass
from typing import Annotated, Final

from murmura.protocols.ids import PeerID, RunID
from murmura.protocols.schema import Size

SERVICE: Final = "delivery"
QUIET_S: Final = 6.0
"""The receipt of an owner that has just finished arrives within this time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Receipt:
    proof: Annotated[bytes, Size(64, 64)]
    """The owner key's signature of the `claim`."""
    revision: Annotated[bytes, Size(0, 32)] = b""
    """That of the run whose result the owner has; empty before the end."""
    has_left: bool = False
    """For good, by `murmura leave`."""


def claim(run: RunID, node: PeerID) -> bytes:
    """Return the statement that a node collects a run's result. No other node can replay its proof."""
    return b"murmura/delivery/1" + bytes(run) + bytes(node)


@dataclass(frozen=True, slots=True, kw_only=True)
class DeliveryRecord:
    """What a member stores."""

    owner: PeerID | None = None
    """The owner's node; None if it has not been heard from, or has left."""
    key: PeerID | None = None
    """The owner key that has vouched for it."""
    received: bytes = b""
    """The last revision whose result it has confirmed."""
    finished: bytes = b""
    """The revision whose result is on this member's disk."""

    def owes(self, revision: bytes) -> bool:
        return self.owner is not None and self.received != revision


class Action(enum.Enum):
    SERVE = enum.auto()
    """Have the model loaded."""
    REST = enum.auto()
    GIVE_UP = enum.auto()


class Waiting:
    """The decisions of a member that has finished, and owes the result.

    Args:
      patience_s: The time limit. A member that needs the model prolongs it once, by as much again.
    """

    def __init__(self, now_s: float, patience_s: float, *, is_resting: bool) -> None:
        self._until_s = now_s + patience_s
        self._patience_s = patience_s
        self._is_resting = is_resting
        self._may_rest = not is_resting or patience_s == math.inf
        """Resting restarts the process, which would renew a time limit."""
        self._needed_s = -math.inf if is_resting else now_s

    def decide(self, now_s: float, *, is_needed: bool) -> Action:
        if is_needed:
            self._needed_s = now_s
            self._is_resting = False
        is_quiet = now_s >= self._needed_s + QUIET_S
        if now_s >= self._until_s + (0.0 if is_quiet else self._patience_s):
            return Action.GIVE_UP
        self._is_resting |= is_quiet and self._may_rest
        return Action.REST if self._is_resting else Action.SERVE
