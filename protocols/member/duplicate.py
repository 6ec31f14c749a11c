"""Detects one identity running on two machines, as after copying a state directory or cloning a
machine. Both would respond as the same peer, which no run can tolerate.

The proof is a record signed with our key after we started, which names another start. No other peer
can forge one, so a Byzantine peer cannot stop a node. The node that started later exits.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass

from murmura.protocols.schema import Natural


@dataclass(frozen=True, slots=True, order=True)
class Start:
    """One incarnation of a node, as stated in its signed record."""

    at_s: float
    """Unix seconds by its clock."""
    incarnation: Natural
    """Random, so that every start is distinct."""


class Duplicate(enum.Enum):
    """The conclusion from a record signed with our own identity."""

    NONE = "none"
    GOES = "the other one goes"
    STAYS = "we go"


def judge(ours: Start, theirs: Start, *, issued_s: float) -> Duplicate:
    """Decide whether a record under our PeerID reveals a duplicate, and which node exits.

    Args:
      issued_s: when it was signed. Records of our earlier incarnations predate our start.
    """
    if theirs.incarnation == ours.incarnation or issued_s <= ours.at_s:
        return Duplicate.NONE
    return Duplicate.STAYS if theirs < ours else Duplicate.GOES
