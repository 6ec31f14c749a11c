"""The node of an attached script, driven from the script's thread. With several ranks, rank 0 has it."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

import trio

from murmura.node.commands.script.join import Swarm
from murmura.node.commands.script.optimizer import MODES, ScriptMode
from murmura.node.commands.script.progress import ProgressLine
from murmura.node.errors import NodeError
from murmura.swarm.mode import Mode, RunContext
from murmura.swarm.training.script.attached import AttachedLearner
from murmura.swarm.training.script.consistency import ConsistencyMonitor
from murmura.swarm.training.script.thread import NetworkEndedError, ScriptThread

log = logging.getLogger(__name__)

_SILENT_S: Final = 5.0
"""A longer wait is explained to the user."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Position:
    """Where a script stands in its run."""

    step: int = 0
    """The run's."""
    trained: int = 0
    """The local model's step, which still advances after the node has stopped."""
    is_here: bool = True
    is_free: bool = False
    """The script has no further round to wait for."""
    stops: bool = False
    """This peer has left or is leaving before the end of the run."""
    peers: int = 0
    """The other peers in the run."""


class ScriptPeer:
    """Takes part in the run between the script's steps.

    Args:
      check: called while the script waits; may raise to end the wait.
    """

    def __init__(
        self,
        swarm: Swarm,
        learner: AttachedLearner,
        monitor: ConsistencyMonitor | None,
        check: Callable[[], None],
    ) -> None:
        self.swarm = swarm
        self.learner = learner
        self._monitor = monitor
        self._check = check
        self._thread = ScriptThread(open_model=learner.copy_in, close_model=learner.write_back)
        self._mode: ScriptMode | None = None
        self._last_status: dict[str, Any] = {}
        self._line = ProgressLine()
        self._waits_since_s = 0.0
        self._told = ""
        self._stops = False
        self._is_here = True
        swarm.take_part(
            self._make_mode, on_end=self._thread.end, while_leaving=self._thread.serve_leaving
        )

    @property
    def position(self) -> Position:
        mode = self._mode
        return Position(
            step=mode.step if mode is not None else 0,
            trained=self.learner.trained,
            is_here=self._is_here,
            is_free=self._thread.free.is_set(),
            stops=self._stops,
            peers=mode.group_status.peers if self._is_here and mode is not None else 0,
        )

    def status(self) -> dict[str, Any]:
        if self._is_here:
            with suppress(trio.RunFinishedError):  # the network has just ended
                self._last_status = self.swarm.status()
        return self._last_status

    def stepped(self) -> None:
        """Do what is due after an optimizer step."""
        if not self._is_here:  # loops that wait for the last step end without a network, too
            self.learner.trained += 1
            return
        if self._monitor is not None:
            self._monitor.stepped()
        self._thread.batch_done()
        self.until_batch()
        if self._mode is not None:
            self._line.stepped(self._mode.group_status)

    def until_batch(self) -> None:
        """Wait until the node wants the next step."""
        self._waits_since_s = time.monotonic()
        try:
            self._thread.until_batch(self._waits)
        except NetworkEndedError as error:
            # Hours of a user's training matter more than keeping the model shared.
            self._is_here = False
            log.warning("the node has stopped, and training continues alone: %s", error)

    def check_model(self) -> None:
        """Warn about changes to what is not averaged."""
        if self._monitor is not None:
            self._monitor.check()

    def average_last(self) -> None:
        if self._mode is None or self._thread.free.is_set():
            return
        self._stops = self.learner.is_idle = True
        with suppress(trio.RunFinishedError):
            self.swarm.in_trio(self._mode.stop)
            self._thread.batch_done()
            self.until_batch()

    def leave(self) -> None:
        if not self._is_here:
            return
        self.status()
        self.learner.is_idle = self.learner.is_final = True
        self._is_here = False
        try:
            self.swarm.leave()
        except NodeError as error:
            log.warning("the node had already stopped: %s", error)
        if self._mode is not None:
            self._line.ended(self._mode.final_status or self._mode.group_status)

    def _make_mode(self, context: RunContext) -> Mode:
        self._mode = MODES[context.run.mode](context, self.learner, self._thread, self._monitor)
        return self._mode

    def _waits(self) -> None:
        """Report once what the script is waiting for."""
        self._check()
        if time.monotonic() < self._waits_since_s + _SILENT_S or self._mode is None:
            return
        reason = self._mode.progress().waiting_for or "friends"
        if reason != self._told:
            log.warning("training waits for %s", reason)
            self._told = reason
