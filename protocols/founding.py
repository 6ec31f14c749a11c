"""Decides which node creates a new run when several start at once with the same peer list.

Only the listed peer with the smallest PeerID may create it. All others wait to join, however long that
takes, so nodes with the same list never create the run twice.

That peer must first make sure that the run does not exist yet:
  - It queries the others, and joins any that is already in the run.
  - If it was in the run with others before, they may have continued, so every listed peer must reply.
    Otherwise no other peer can have created the run, and it does not wait for unresponsive ones.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Mapping
from typing import Final

from murmura.protocols.ids import PeerID

MODEL_HOLDER: Final = (
    "a member that has the model: training has begun, and all who trained are offline or paused"
    " (if their work is lost for good, `murmura run --new-swarm` starts again)"
)
"""What a node waits for instead of starting a run for the second time."""
ADMISSION: Final = (
    "a member to admit this node: training has begun, and those that hold the model may be offline"
    " or paused, or waiting for lost hosts (if they report that the run is complete, use"
    " `murmura resume --force` on one)"
)
"""A new node of a pipeline cannot tell an absent leader from a busy one."""


class Founding(enum.Enum):
    """The action for a node that was started with a run and a peer list."""

    JOIN = "join"
    """Another node creates the run, or already has."""
    BEGIN = "begin"
    WAIT = "wait"
    """Wait until every listed peer has replied."""


def founder_of(named: Collection[PeerID]) -> PeerID | None:
    """Return the only peer that may create the run; None if the list is empty."""
    return min(named, default=None)


def founding(
    me: PeerID,
    named: Collection[PeerID],
    in_run: Mapping[PeerID, bool],
    *,
    was_with_others: bool,
) -> Founding:
    """Decide, after every listed peer has been queried.

    Args:
      in_run: for each peer that replied, whether it knows a record of the run.
      was_with_others: our last known record names other members.
    """
    if me != founder_of(named) or any(in_run.values()):
        return Founding.JOIN
    silent = [peer for peer in named if peer != me and peer not in in_run]
    return Founding.WAIT if silent and was_with_others else Founding.BEGIN
