"""Runs the feed of a sharded corpus on this node, and exchanges shards with the run's members."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

import trio

from murmura.node.daemon.files.run_end import RunEnd
from murmura.node.daemon.files.sharing import serve_shards, shard_exchange
from murmura.node.daemon.files.transfers import Transfers
from murmura.node.modes import info_of
from murmura.protocols.run import RunSpec, ShardsSpec
from murmura.protocols.run.files import NamedFile
from murmura.swarm.inputs.data.shards.feed import NEXT_SHARDS, Feed, in_thread
from murmura.swarm.inputs.data.shards.opening import Opening
from murmura.swarm.inputs.files.fetching import FileFetcher
from murmura.swarm.inputs.kinds.models.registry import model_kind
from murmura.swarm.mode import Progress
from murmura.swarm.runtime.hosting.compute import ComputeThread
from murmura.swarm.whole_model.forecast import trained_numbers

_POLL_S: Final = 3.0
_RESERVED_BYTES: Final = 48
"""Per trained parameter: half for the next checkpoint and best model, half for temporary files."""


class ShardSupply:
    """The shards of one run on this node.

    Args:
      run: with its model's local path.
    """

    def __init__(self, transfers: Transfers, run: RunSpec, end: RunEnd) -> None:
        self.feed = Feed()
        self._transfers = transfers
        self._run = run
        self._end = end
        self._exchange = shard_exchange(transfers, run.data.require(ShardsSpec))
        self._opening: Opening | None = None
        """It outlasts a restart of the training service, as the mode's model does."""

    async def run(self) -> None:
        """Work until cancelled. The model's files must be here."""
        transfers = self._transfers
        transfers.room.in_use = self.feed.shards_in_use
        async with (
            ComputeThread("shards", nice=transfers.config.nice) as hashing,
            trio.open_nursery() as nursery,
        ):
            fetcher = FileFetcher(transfers.caller, hashing)
            nursery.start_soon(self._give_up_at_end, nursery.cancel_scope)
            if self._opening is None:
                shards = await self.feed.retrying(
                    "list", partial(self._exchange.shard_list, fetcher)
                )
                # First, because members that start at the same time wait for the list.
                await serve_shards(transfers, self._exchange, shards)
                self._opening = await self.feed.retrying(
                    "list", partial(in_thread, self._open, shards)
                )
            await self.feed.run(self._opening, partial(self._exchange.download, fetcher))

    def annotate(self, progress: Progress) -> Progress:
        feed = self.feed
        return replace(
            progress,
            problems=(*feed.problems, *progress.problems),
            warnings=(*feed.warnings, *progress.warnings),
            waiting_for=NEXT_SHARDS if feed.is_stalled else progress.waiting_for,
        )

    async def _give_up_at_end(self, scope: trio.CancelScope) -> None:
        """The final model can be fetched without a corpus that is unavailable."""
        while not self.feed.is_open:
            if self.feed.problems and await self._end.is_reached() and not self.feed.is_open:
                self.feed.give_up()
                scope.cancel()
            await trio.sleep(_POLL_S)

    def _open(self, shards: tuple[NamedFile, ...]) -> Opening:
        stages = info_of(self._run.mode).stages(self._run)
        parameters = trained_numbers(self._run) // max(1, stages)
        return Opening(
            self._run,
            shards,
            self._exchange.sources,
            self._transfers.membership.folder,
            vocabulary=model_kind(self._run.model).check(self._run.data),
            cache_bytes=self._transfers.config.shard_cache_mb * 10**6,
            reserved_bytes=_RESERVED_BYTES * parameters,
        )
