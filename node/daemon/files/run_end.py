"""Find out whether a run is over, on a node that lacks its data.

Members may lie. That only makes the node ask for the final model, which its mode checks as usual.
"""

from __future__ import annotations

from typing import Final

import trio

from murmura.node.daemon.files.transfers import Transfers
from murmura.node.modes import info_of
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.protocols.run import RunSpec
from murmura.swarm.runtime.public_rpcs import BRIEF, STATUS

_ASKED_MAX: Final = 8

_POLL_S: Final = 3.0


class RunEnd:
    """Detects the end of one phase, which the node need not have entered yet."""

    def __init__(self, transfers: Transfers, checkpoints: Checkpoints, run: RunSpec) -> None:
        self._transfers = transfers
        self._checkpoints = checkpoints
        self._run = run
        self._reached = False

    async def wait(self) -> None:
        while not self._reached:
            await trio.sleep(_POLL_S)
            await self.is_reached()

    async def is_reached(self) -> bool:
        self._reached = self._reached or await self._is_stored() or await self._is_reported()
        return self._reached

    async def _is_stored(self) -> bool:
        run = self._run
        parts = info_of(run.mode).checkpoint_parts(run)
        counting = parts if run.shares_steps else parts[:1]
        return run.phase_id == self._transfers.membership.run.phase_id and any(
            stored.manifest.part in counting and stored.manifest.version >= run.training.steps
            for stored in await self._checkpoints.scan()
        )

    async def _is_reported(self) -> bool:
        """Tell whether at least half of the members that answer are at the last step."""
        peers = list(await self._transfers.host.peers())
        asked = self._transfers.rng.sample(peers, min(_ASKED_MAX, len(peers)))
        statuses = (await STATUS.ask_all(self._transfers.caller, asked, BRIEF)).values()
        steps = [s.step for s in statuses if s.run == self._run.run_id and s.in_run and s.step]
        return 2 * steps.count(self._run.training.steps) >= len(steps) > 0
