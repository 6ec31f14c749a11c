"""A model that a user's script trains. All access to it runs on the script's thread.

    script's thread                          trio thread
    optimizer.step()                         a mode's peer, as in the daemon
      torch's step  ------ "trained" ----->    core: copy, average or train?
      copies, averages  <----- jobs -------
    back to the script when the core wants the next batch

Outside `step`, only the script reads or writes the model.
"""

from __future__ import annotations

import queue
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

import outcome
import trio

WITHOUT_END: Final = (1 << 62) - 1
"""The length of a run without a fixed end."""
_POLL_S: Final = 0.5
"""How often a waiting script checks whether its node has stopped."""


_LEAVING_POLL_S: Final = 0.05


class NetworkEndedError(Exception):
    """The script's node has stopped. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class GroupStatus:
    """The peers with which a script trains."""

    peers: int = 0
    """The number of other members."""
    steps_to_average: int | None = None
    """Local steps until the next round; None if none is scheduled."""
    shared_with: int = 0
    """The number of other peers in our last average."""
    own_steps: int = 0
    """Our local steps since that average, or in gossip since the last accepted push."""


@dataclass(slots=True)
class _Job:
    fn: Callable[[], Any]
    done: Callable[[outcome.Outcome[Any]], None]
    trains: bool


class ScriptThread:
    """Runs jobs on the script's thread, in place of the daemon's compute thread.

    Args:
      open_model: called before the first job between two steps.
      close_model: called after the last one, before the script continues.
    """

    spare_bytes = 0
    """The script's own needs are unknown."""

    def __init__(
        self,
        *,
        open_model: Callable[[], None] = lambda: None,
        close_model: Callable[[], None] = lambda: None,
    ) -> None:
        self._open_model = open_model
        self._close_model = close_model
        self._is_open = False
        self._jobs: queue.SimpleQueue[_Job] = queue.SimpleQueue()
        self._waiting: _Job | None = None
        """The job that waits for the batch that the script is computing."""
        self._ended = ""
        self.free = threading.Event()
        """Set when training is over, so that the script no longer waits for jobs."""
        self.leaving = threading.Event()
        """Set once the core is draining. A pending batch may then be completed without training."""

    # --- trio's thread ---

    async def run_own(self, fn: Callable[..., Any], *args: Any) -> Any:
        """Call `fn` on the script's thread during its next `step`, and return the result."""
        return await self._submit(lambda: fn(*args), trains=False)

    async def run_batch(self, fn: Callable[[], Any]) -> Any:
        """Call `fn` once the script has trained its next batch, and return the result."""
        return await self._submit(fn, trains=True)

    async def _submit(self, fn: Callable[[], Any], *, trains: bool) -> Any:
        token = trio.lowlevel.current_trio_token()
        arrived = trio.Event()
        results: list[outcome.Outcome[Any]] = []

        def done(result: outcome.Outcome[Any]) -> None:
            results.append(result)
            with suppress(trio.RunFinishedError):  # the node has stopped meanwhile
                token.run_sync_soon(arrived.set)

        self._jobs.put(_Job(fn, done, trains))
        await arrived.wait()
        return results[0].unwrap()

    def end(self, reason: str) -> None:
        """Make a waiting script raise NetworkEndedError."""
        self._ended = reason

    # --- the script's thread ---

    def until_batch(self, waits: Callable[[], None] = lambda: None) -> None:
        """Run jobs until the core wants the next batch or training ends. Raises NetworkEndedError.

        Args:
          waits: called periodically while there is no job.
        """
        try:
            while self._waiting is None:
                if self._do_next(0.0 if self.free.is_set() else _POLL_S):
                    continue
                if self._ended:
                    raise NetworkEndedError(self._ended)
                if self.free.is_set():
                    return
                waits()
        finally:
            self._close()

    def batch_done(self) -> None:
        """Tell the core that the script has trained a batch."""
        job = self._waiting
        self._waiting = None
        if job is not None:
            with _undisturbed():
                job.done(outcome.capture(job.fn))

    def serve_leaving(self) -> None:
        """Run one pending job while the node drains, waiting briefly for it."""
        if self.leaving.is_set():
            self.batch_done()
        try:
            self._do_next(_LEAVING_POLL_S)
        finally:
            self._close()

    def _do_next(self, wait_s: float) -> bool:
        """Run one job. Return False if there is none."""
        try:
            job = self._jobs.get(timeout=wait_s) if wait_s else self._jobs.get_nowait()
        except queue.Empty:
            return False
        if job.trains:
            self._waiting = job
            return True
        with _undisturbed():
            if not self._is_open:
                self._open_model()
                self._is_open = True
            job.done(outcome.capture(job.fn))
        return True

    def _close(self) -> None:
        if self._is_open:
            with _undisturbed():
                self._close_model()
                self._is_open = False


@contextmanager
def _undisturbed() -> Iterator[None]:
    """Defer Ctrl-C until the block ends, because an interrupted job would corrupt the model."""
    if threading.current_thread() is not threading.main_thread():
        yield  # only the main thread receives Ctrl-C
        return
    pressed: list[int] = []
    before = signal.signal(signal.SIGINT, lambda number, frame: pressed.append(number))
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before if before is not None else signal.SIG_DFL)
        if pressed:
            signal.raise_signal(signal.SIGINT)
