"""Progress messages for scripts: peer count, next averaging round and final outcome."""

from __future__ import annotations

import sys
import time
from typing import Final

from murmura.protocols.shown import counted
from murmura.swarm.script.thread import Company

_EVERY_S: Final = 60.0
"""Between two lines while nobody comes or goes."""


class ProgressLine:
    """Says something when a person would want to know, and is quiet otherwise."""

    def __init__(self) -> None:
        self._friends = 0
        self._said_s = time.monotonic()
        self._has_met = False

    def stepped(self, company: Company) -> None:
        """Called after each step."""
        self._has_met = self._has_met or company.friends > 0
        now_s = time.monotonic()
        if company.friends == self._friends and now_s < self._said_s + _EVERY_S:
            return
        self._friends, self._said_s = company.friends, now_s
        when = (
            f"the next average is after {company.steps_to_average} more steps"
            if company.steps_to_average is not None
            else "averaging is asynchronous"
        )
        _say(
            f"{counted(company.friends, 'peer')} connected, {when}"
            if company.friends
            else "no other peers"
        )

    def ended(self, company: Company) -> None:
        """Called when the script has left."""
        if not self._has_met:
            _say("no other peer took part: this model was trained alone")
        elif company.own_steps:
            _say(
                f"left; our last {company.own_steps} steps were not averaged into the peers' models"
            )
        elif company.shared_with:
            _say(
                f"left with the model that {counted(company.shared_with, 'peer')} had in the last average"
            )


def _say(text: str) -> None:
    sys.stderr.write(f"murmura: {text}\n")
    sys.stderr.flush()
