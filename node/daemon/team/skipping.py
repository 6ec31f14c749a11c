"""A follower that finds out that it cannot train its run starts again, as a helper that skips it."""

from __future__ import annotations

from typing import Final

import trio

from murmura.node.daemon.participation.participation import Participation
from murmura.node.stored.forecast.requirements import unfit_reason
from murmura.node.stored.run.model_store import FILE_LIST

_POLL_S: Final = 1.0


async def skip_if_unfit(participation: Participation) -> None:
    """Repeat the check of the startup for what arrives later: the run, and its model's file list."""
    membership = participation.membership
    if not participation.machine.config.follow:
        return
    listing = trio.Path(membership.folder, FILE_LIST)
    was_known = membership.spec is not None
    was_listed = await listing.exists()
    await participation.joining.run_known.wait()
    if not was_known:
        await _check(participation)
    while membership.run.model.directory and not (was_listed or participation.progress().step):
        await trio.sleep(_POLL_S)
        if was_listed := await listing.exists():
            await _check(participation)


async def _check(participation: Participation) -> None:
    machine = participation.machine
    reason = await trio.to_thread.run_sync(
        unfit_reason, participation.run, machine.config, participation.membership.folder
    )
    is_stored = machine.paths.kept_run(participation.membership.run_id).exists()
    if reason and is_stored and machine.lifecycle.takes_work:
        machine.lifecycle.drain_to_restart(f"to skip this run: {reason}", machine.config.drain_s)
