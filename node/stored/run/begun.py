"""Whether training has begun, so that a node without a model waits for one instead of starting again.

Every node that knows it says so in the DHT, also while it is paused or only helps. An amendment that
brings other weights to start from raises the question again. A false record delays new nodes only
while no member with a model is online.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from murmura.protocols.network.records import run_key
from murmura.protocols.run import RunSpec
from murmura.protocols.wire.ports import Directory
from murmura.swarm.mode import Progress
from murmura.swarm.runtime.presence import ANNOUNCED_S, LOOK_UP_EVERY_S

_OBSERVE_S: Final = 0.5


class StartMarker:
    """What one node knows about the start of its run. Empty files keep it."""

    def __init__(
        self, run: RunSpec, folder: Path, directory: Directory, *, may_restart: bool = False
    ) -> None:
        self._run = run
        self._may_restart = may_restart
        self._directory = directory
        name = f"begun-{run.origin.number}-{run.first_step}"
        self._key = run_key(run.run_id, name)
        self._known_file = folder / name
        self._present_file = folder / f"{name}-here"
        self._founder_file = folder / f"{name}-founder"
        self._is_known = self._known_file.exists()
        self._was_present = self._present_file.exists()
        """This node was in the run from its start."""

    def without_us(self) -> bool:
        """Tell whether others have begun training, so that this node needs their model.

        The first members may start again: they may all have been killed before any checkpoint.
        """
        return self._is_known and not (self._was_present or self._may_restart)

    def note_founder(self) -> None:
        """Record that this node is the one to create the run."""
        _mark(self._founder_file)

    def awaits_us(self) -> bool:
        """Tell whether this node was to create the run, and knows of no training since."""
        return not self._is_known and self._founder_file.exists()

    async def look(self) -> None:
        """Ask the DHT, unless the answer is known."""
        if not self._is_known and await self._directory.look_up(self._key):
            self._is_known = True

    def begin_here(self) -> bool:
        """Record that this node takes part from the start. Return False if it is too late."""
        if self.without_us():
            return False
        if not self._was_present:
            self._was_present = True
            _mark(self._present_file)
        return True

    async def run(self, progress: Callable[[], Progress]) -> None:
        """Return once training has begun, and the DHT says so."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._keep_looking)
            while not (self._is_known or self._shows_training(progress())):  # noqa: ASYNC110
                await trio.sleep(_OBSERVE_S)
            nursery.cancel_scope.cancel()
        self._is_known = True
        _mark(self._known_file)
        await self._directory.announce(self._key, b"1", ANNOUNCED_S)

    async def _keep_looking(self) -> None:
        while True:
            await self.look()
            await trio.sleep(LOOK_UP_EVERY_S)

    def _shows_training(self, progress: Progress) -> bool:
        if progress.in_run:
            self.begin_here()
        elif self._run.amendment is not None:
            return False  # a helper repeats its peers' steps, which may be of an earlier phase
        return (progress.step or 0) > self._run.first_step


def _mark(path: Path) -> None:
    with suppress(OSError):  # after a restart, the members tell it again
        path.touch()
