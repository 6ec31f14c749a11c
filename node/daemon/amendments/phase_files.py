"""Get and offer the files of a phase, within the limits that this node's operator has set."""

from __future__ import annotations

import logging
from functools import partial
from pathlib import Path
from typing import Final

import trio

from murmura.node.daemon.files.run_end import RunEnd
from murmura.node.daemon.files.transfers import Transfers
from murmura.node.errors import NodeError
from murmura.node.stored.amendments.store import Store
from murmura.node.stored.amendments.text import stage_own_text
from murmura.node.stored.checkpoints.service import Checkpoints
from murmura.node.stored.forecast.memory import check_fits
from murmura.node.stored.run_file.file_places import OWN_TEXT, TEXT
from murmura.protocols.owner.amendments.amendment import Phase
from murmura.protocols.owner.amendments.chain import Chain
from murmura.protocols.run import ExamplesSpec
from murmura.swarm.inputs.data.errors import DataError
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.runtime.state.checksums import keep_if_intact
from murmura.swarm.runtime.state.chunks import FetchError
from murmura.swarm.runtime.state.start import parameters_file

log = logging.getLogger(__name__)

_RETRY_S: Final = 2.0
_PATIENCE_S: Final = 20.0
"""The members that have the files are restarting too."""
_PARAMETERS_PATIENCE_S: Final = 120.0
"""At first only the owner's node has them, and it may take this long to restart."""
_DONORS_MAX: Final = 16


class PhaseFiles:
    def __init__(self, transfers: Transfers, checkpoints: Checkpoints, store: Store) -> None:
        self.problem = ""
        """Why the node cannot enter the newest phase."""
        self._transfers = transfers
        self._checkpoints = checkpoints
        self._store = store

    async def offer(self, chain: Chain) -> None:
        """Offer the active phase's files to members. The operator's own text needs consent."""
        folder = self._store.folder
        phase = chain.phase
        if phase is None:
            return
        if self._transfers.config.host or self._transfers.config.train:
            await self._get_parameters(phase)  # in case they were deleted or damaged
        await self.offer_parameters(chain)
        if phase.data is not None:
            await self._offer_text(phase.data.sha256, folder / TEXT, folder / OWN_TEXT)

    async def offer_pending(self, chain: Chain) -> None:
        """Offer the files of a phase that this node has not entered yet."""
        await self.offer_parameters(chain)
        if chain.phase is not None and (data := chain.phase.data) is not None:
            staged = partial(self._store.staged_text, data.sha256)
            await self._offer_text(data.sha256, staged(own=False), staged(own=True))

    async def _offer_text(self, sha256: str, download: Path, own: Path) -> None:
        for path in (download, own) if self._transfers.shares_text else (download,):
            if path.exists():
                await self._transfers.given.offer(path, sha256)

    async def offer_parameters(self, chain: Chain) -> None:
        sha256 = chain.phase.weights if chain.phase else ""
        if (path := parameters_file(self._store.folder, sha256)).exists():
            await self._transfers.given.offer(path, sha256)

    async def prepare(self, chain: Chain) -> None:
        """Return once the node can enter this chain's phase, however long that takes."""
        self.problem = ""
        config = self._transfers.config
        run = chain.run
        if not (config.host or config.train) or chain.phase is None:
            return
        try:
            check_fits(run, config)
        except NodeError as error:
            self._report(str(error))
            await trio.sleep_forever()
        if (
            config.train
            and run.data.is_replaceable
            and run.data != self._transfers.membership.run.data
        ):
            data = run.data.require(ExamplesSpec)
            await self._get_text(data, RunEnd(self._transfers, self._checkpoints, run))
        await self._get_parameters(chain.phase)

    async def _get_parameters(self, phase: Phase) -> None:
        if sha256 := phase.weights:
            path = parameters_file(self._store.folder, sha256)
            size = phase.weights_bytes
            advice = "the owner's node has them"
            await self._fetch(path, sha256, size, "parameters", advice, _PARAMETERS_PATIENCE_S)

    async def _get_text(self, data: ExamplesSpec, end: RunEnd) -> None:
        """An amendment names no path. Only the place that the operator gave for this run is read."""
        place = self._transfers.data_place
        own = self._store.staged_text(data.sha256, own=True)
        if place and not own.exists():
            try:
                await trio.to_thread.run_sync(
                    stage_own_text, self._store, data, place, abandon_on_cancel=True
                )
            except (DataError, OSError):
                log.info("the amended data is not at %s; asking other members", place)
        if not own.exists():
            advice = "if you have a copy, restart with `murmura run --data PATH`"
            path = self._store.staged_text(data.sha256, own=False)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._give_up_text, end, nursery.cancel_scope)
                await self._fetch(path, data.sha256, data.bytes_max, "data", advice, _PATIENCE_S)
                nursery.cancel_scope.cancel()

    async def _give_up_text(self, end: RunEnd, download: trio.CancelScope) -> None:
        """The final model can be fetched without a text that is unavailable."""
        while not (self.problem and await end.is_reached()):  # noqa: ASYNC110 - polls the members
            await trio.sleep(_RETRY_S)
        # An earlier download must not pass for this phase's text.
        await trio.Path(self._store.folder / TEXT).unlink(missing_ok=True)
        self.problem = ""
        download.cancel()

    async def _fetch(
        self, path: Path, sha256: str, size: int, what: str, advice: str, patience_s: float
    ) -> None:
        transfers = self._transfers
        await trio.to_thread.run_sync(keep_if_intact, path, sha256)
        began_s = trio.current_time()
        async with ComputeThread("amendments", nice=transfers.config.nice) as hashing:
            fetcher = FileFetcher(transfers.caller, hashing)
            while not await trio.Path(path).exists():
                if size > transfers.config.fetch_max_mb * 10**6:
                    self._report(
                        f"it needs {size / 1e6:,.0f} MB of {what}; `murmura run --fetch-max-mb N` allows that"
                    )
                    await trio.sleep_forever()
                peers = list(await transfers.host.peers())
                donors = transfers.rng.sample(peers, min(len(peers), _DONORS_MAX))
                try:
                    await transfers.room.write(
                        partial(fetcher.fetch, path, sha256, donors, bytes_max=size)
                    )
                except (FetchError, OSError) as error:
                    if trio.current_time() > began_s + patience_s:
                        self._report(f"its {what} cannot be fetched ({error}); {advice}")
                    await trio.sleep(_RETRY_S)
        self.problem = ""

    def _report(self, reason: str) -> None:
        problem = f"the owner's amendment is not applied yet: {reason}"
        if not self.problem:
            log.warning("%s", problem)
        self.problem = problem
