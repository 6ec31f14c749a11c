"""Progress messages for scripts: peer count, next averaging round and final outcome."""

from __future__ import annotations

import sys
import time
from typing import Final

from murmura.protocols.shown import counted
from murmura.swarm.training.script.thread import GroupStatus

_EVERY_S: Final = 60.0
"""The interval between lines while the membership is unchanged."""


class ProgressLine:
    """Prints progress only when it is of interest to the user."""

    def __init__(self) -> None:
        self._peers = 0
        self._said_s = time.monotonic()
        self._has_met = False

    def stepped(self, group_status: GroupStatus) -> None:
        """Called after each step."""
        self._has_met = self._has_met or group_status.peers > 0
        now_s = time.monotonic()
        if group_status.peers == self._peers and now_s < self._said_s + _EVERY_S:
            return
        self._peers = group_status.peers
        self._said_s = now_s
        when = (
            f"the next average is after {counted(group_status.steps_to_average, 'more step')}"
            if group_status.steps_to_average is not None
            else "averaging is asynchronous"
        )
        _say(
            f"{counted(group_status.peers, 'peer')} connected, {when}"
            if group_status.peers
            else "no other peers"
        )

    def ended(self, group_status: GroupStatus) -> None:
        """Called when the script has left."""
        if not self._has_met:
            _say("no other peer took part: this model was trained alone")
        elif group_status.own_steps:
            _say(
                f"left; our last {group_status.own_steps} steps were not averaged into the peers' models"
                if group_status.own_steps > 1
                else "left; our last step was not averaged into the peers' models"
            )
        elif group_status.shared_with:
            _say(
                f"left with the model that {counted(group_status.shared_with, 'peer')} had in the last average"
            )


def _say(text: str) -> None:
    sys.stderr.write(f"murmura: {text}\n")
    sys.stderr.flush()
